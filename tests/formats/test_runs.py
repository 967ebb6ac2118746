"""Runs of earlier commits continue from any point of their journal, with the same step keys."""

import json
from pathlib import Path
from typing import Any

import pytest

import ritornello
from ritornello.testing import LocalServer
from tests.formats.runs import MESSAGES, Shop, set_clock

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]


SAVED = {
    file.parent.name: json.loads(file.read_text(encoding="utf-8"))
    for file in sorted(Path(__file__).parent.glob("*/runs.json"))
}


async def create_children(client: ritornello.Client, children: dict[str, list[str]]) -> None:
    """Create the recorded children. Other runs use up the ids between them."""
    for number in range(1, max(int(id, 16) for id in children) + 1):
        key, text = children.get(f"{number:x}", (str(number), "unused"))
        call = json.dumps({"function": "label", "args": [text]})
        await client.new("label", call, key=f"old{key}", after=0)


@pytest.mark.parametrize("saved", SAVED.values(), ids=SAVED.keys())
async def test_a_run_continues_from_each_record_with_the_same_keys(
    ritornello_server: LocalServer, saved: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The saved messages include an answer, which only the server may send.
    monkeypatch.setattr("ritornello_api.schemas.requests.check_message", lambda *_: None)
    set_clock(ritornello_server)
    app = ritornello.App(ritornello_server.url, errors="message")
    shop = Shop(app)
    functions = {one.__name__: shop.define(one) for one in shop.calls}
    client = await app._opened()  # noqa: SLF001
    await create_children(client, saved["children"])
    runs: list[tuple[str, int, Any]] = []
    for name, run in saved["runs"].items():
        for length in range(1, len(run["chunks"]) + 1):
            after = "1h1s" if length > run.get("early", length) else 0
            made = await functions[name].start(key=f"{length} chunks", after=after)
            for record in run["chunks"][1:length]:
                await client.append(made.id, record)
            for question in run.get("asked", ()) if length > 1 else ():
                await client.send(made.id, "ritornello.question", question)
            runs.append((name, length, made))
    async with ritornello_server.run(app) as running:
        await running.advance("1h")
        for name, _, made in runs:
            for message in MESSAGES.get(name, ()):
                await (await app._opened()).send(made.id, *message)  # noqa: SLF001
        for name, length, made in runs:
            run = saved["runs"][name]
            assert await made.result() == run["result"], made
            recorded = "".join(run["chunks"][:length])
            keys = [one.partition("-") for one in shop.done]
            assert not [key for id, _, key in keys if id == made.id and key in recorded], made
    assert len(shop.done) == len(set(shop.done))

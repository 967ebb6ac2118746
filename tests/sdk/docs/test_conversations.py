"""The manual's recipes for conversations, with the code of the page."""

import json
import subprocess
from dataclasses import replace
from typing import Any

import pytest

import ritornello
from ritornello.errors import SessionNotFound
from ritornello.testing import LocalServer
from tests.sdk.docs.pages import PAGES, ROOT, run, sections

pytestmark = pytest.mark.live


async def app_of(title: str, changes: dict[str, str]) -> ritornello.App:
    """Define the handler of a recipe, without the lines that try it."""
    blocks = {section.title: section.blocks for section in sections(PAGES / "how-to.md")}
    recipe = blocks[title][0]
    handler = replace(recipe, text=recipe.text.partition("async with app.working")[0])
    names: dict[str, Any] = {"__name__": "__main__"}
    await run([*blocks[""], handler], names, {"127.0.0.1:7601": "127.0.0.1:9", **changes})
    return names["app"]


async def test_a_cart_that_is_brought_forward_has_not_timed_out(
    ritornello_server: LocalServer,
) -> None:
    app = await app_of("Hold a conversation", {})
    client, cart = app.client(), ("talk", "ada")
    async with ritornello_server.run(app) as running:
        for product in ("book", "lamp"):
            await client.send(cart, "said", product, start="[]")
            await running.advance("20m")

        await client.store(cart, after=0)  # as the console's "Bring forward" does
        await running.advance("29m")
        quiet = await client.get(cart)
        assert quiet.attempts == 3
        assert json.loads(quiet.data) == ["book", "lamp"]

        await running.advance("2m")
        assert (await client.get(cart)).phase == "done"


@pytest.mark.needs("npm")
def test_a_conversation_in_nodejs_outlasts_an_early_delivery(
    ritornello_server, ritornello_sync_client, tmp_path
):
    client, clock, ada = ritornello_sync_client, ritornello_server.clock, ("hotline", "ada")
    for section in sections(ROOT / "docs" / "nodejs.md"):
        for block in filter(lambda block: block.file, section.blocks):
            text = block.text.replace("http://127.0.0.1:7601", ritornello_server.url)
            (tmp_path / block.file).write_text(text.replace("for (;;) {", "{"))  # one delivery

    def node(*arguments):
        command = ["node", *arguments]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True)  # noqa: S603
        assert not ended.stderr

    clock.freeze()
    node("say.mjs", "ada", "Hello")
    node("http-worker.mjs")
    clock.advance("20m")
    client.store(ada, after=0)  # as `ritornello sessions store` does
    node("http-worker.mjs")
    quiet = client.get(ada)
    assert b"Hello" in quiet.data
    assert quiet.due_ms == clock.now_ms + 1_800_000

    clock.advance("30m")
    node("http-worker.mjs")
    with pytest.raises(SessionNotFound):
        client.get(ada)

"""Runs of earlier commits can continue from any point of their journal, with the same result."""

import json
from collections import Counter
from hashlib import sha256
from pathlib import Path

import pytest

import ritornello
from ritornello.testing import LocalServer
from tests.formats.functions import program
from tests.formats.runs import deliver

pytestmark = [pytest.mark.live, pytest.mark.quick]


JOURNALS = {
    f"{file.parent.name}-{name}": (name, chunks)
    for file in sorted(Path(__file__).parent.glob("*/functions.json"))
    for name, chunks in json.loads(file.read_text(encoding="utf-8")).items()
}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "whole"), JOURNALS.values(), ids=JOURNALS.keys())
async def test_a_run_can_continue_from_each_record(
    ritornello_server: LocalServer, name: str, whole: list[str]
) -> None:
    app = ritornello.App(ritornello_server.url)
    done: Counter[tuple[str, str]] = Counter()

    async def ended(key: str) -> None: ...

    def do(step: str, what: str) -> None:
        done[step, what] += 1

    functions = {one.__name__: one for one, _ in program(app, do, ended)}
    results = []
    async with ritornello_server.run(app), ritornello_server.client() as client:
        for number in range(2):  # use up ids 1 and 2, so that child runs get the recorded ids
            await client.new("other", str(number))
        for item in ("book", "pen", "cup"):
            call = {"function": "label", "args": [item]}
            await client.new("label", json.dumps(call), key=f"{name}-{item}", after=0)
        for length in range(len(whole), 0, -1):
            done.clear()
            key = f"after {length}"
            await client.new(name, whole[0], key=key, after="100d")
            await client.send((name, key), "paid", "999")
            for record in whole[1:length]:
                await client.append((name, key), record)
            await client.store((name, key), 0)
            results.append(await (await functions[name].get(key)).result())
            recorded = [json.loads(one) for one in whole[1:length]]
            steps = Counter(one["step"] for one in recorded if "step" in one)
            for step, count in {"weigh": 1, "charge": 1, "pack": 3}.items():
                if step in json.dumps(whole):
                    assert sum(n for (what, _), n in done.items() if what == step) == (
                        count - steps[step]
                    )
    assert all(one == results[0] for one in results)
    assert len(results[0]) > 3


# Of 0.3.0: formats 4 and 5. The large value is the JSON of the call or of the result.
LARGE_CALL, LARGE_RESULT = b'{"function":"book","args":["hotel"]}', b'"a long contract"'
_HASH = "ritornello:large:sha256:"
NEWER = [
    f'{{"function":"book","args":"{_HASH}{sha256(LARGE_CALL).hexdigest()}"}}',
    f'{{"n":1,"step":"draft","large":"{_HASH}{sha256(LARGE_RESULT).hexdigest()}"}}',
    '{"n":2,"step":"app.ask","cluster":"","value":{"text":"Sign?","question":0,"until":null}}',
    '{"n":3,"wait":"ritornello.answer.0"}',
    '{"n":3,"receive":"ritornello.answer.0","message":1}',
    '{"n":4,"sleep":4102444800000}',
    '{"n":4,"cancelled":"run","sleep":4102444800000}',
]
MESSAGES = {
    "ritornello.question": '{"key":"1-5d","text":"Sign?","choices":["yes","no"],"until":null}',
    "ritornello.answer.0": '{"choice":"yes","by":"anna","request":"9c1f"}',
    "ritornello.cancel": "",
}


async def test_a_run_with_large_values_a_question_and_a_cancellation_continues(
    ritornello_server: LocalServer, tmp_path: Path
) -> None:
    app = ritornello.App(large_values=tmp_path)
    (tmp_path / "book").mkdir()
    for data in (LARGE_CALL, LARGE_RESULT):
        (tmp_path / "book" / sha256(data).hexdigest()).write_bytes(data)

    def draft() -> str:
        pytest.fail("the step is recorded")

    @app.function
    async def book(what: str) -> list[str | None]:
        found = [what, await app.step(draft), await app.ask("Sign?")]
        try:
            await app.sleep("100d")
        except ritornello.Cancelled:
            found.append("cancelled")
        return found

    async with ritornello_server.client() as client:
        created = await client.new("book", NEWER[0], key="a", after=0)
        for record in NEWER[1:]:
            await client.append(created.id, record)
        for name, data in MESSAGES.items():
            await deliver(client, created.id, name, data)
    async with ritornello_server.run(app):
        # It may have ended already, and a cancelled run then loses its key.
        assert await (await book.get(id=created.id)).result() == [
            "hotel",
            "a long contract",
            "yes",
            "cancelled",
        ]

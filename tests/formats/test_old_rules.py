"""Each old replay rule has a journal that needs it. A file's name ends with the writer's commit."""

import json
from pathlib import Path
from typing import Any

import pytest

import ritornello
from ritornello.testing import LocalServer
from tests.formats.old_rules import PAGED_STEPS, Shop, load, make_filler
from tests.formats.runs import set_clock

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]

SAVED = Path(__file__).with_name("old-rules")


@pytest.fixture
def shop(ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch) -> Shop:
    # The saved messages include an answer, which only the server may send.
    monkeypatch.setattr("ritornello_api.schemas.requests.check_message", lambda *_: None)
    set_clock(ritornello_server)
    return Shop(ritornello.App(ritornello_server.url))


async def restore(shop: Shop, file: str, length: int | None = None) -> ritornello.Run:
    """Define the function of a saved run, and create the run from its first `length` chunks."""
    saved = load(SAVED / file)
    call, *records = saved["chunks"][:length]
    name = json.loads(call)["function"]
    function = shop.define(name)

    client = await shop.app._opened()  # noqa: SLF001
    run = await client.new(name, call, key="saved", after="3h")
    for record in records:
        await client.append(run.id, record)
    for message in saved["messages"]:
        await client.send(run.id, *message)
    return await function.get("saved")


async def finish(server: LocalServer, shop: Shop, run: ritornello.Run) -> Any:
    await run.send("go")
    async with server.run(shop.app):
        return await run.result()


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("undo-in-task-db40ddb.json", ["refund", True, "notify", "ship"]),
        ("timers-d4861e5.json", ["pack", "weigh", "ship"]),
        ("late-child-d4861e5.json", ["late", "ship"]),
        ("late-child-db40ddb.json", ["late", "ship"]),
        ("timers-in-tasks-d4861e5.json", ["task 1", "task 1", "ship"]),
        ("timers-in-tasks-db40ddb.json", ["task 1", "task 1", "ship"]),
        ("race-1204ff5.json", [1, "ship", 2]),
        ("race-note-d4861e5.json", [1, "ship", 2]),
        ("wait-for-3.11-d4861e5.json", ["pack", "weigh", "ship"]),
        ("wait-for-3.12-d4861e5.json", ["pack", "weigh", "ship"]),
        ("refusal-db40ddb.json", ["pack", "ship"]),
        ("question-d4861e5.json", ["all of it", "ship"]),
    ],
)
async def test_a_run_continues_and_repeats_no_step(ritornello_server, shop, file, expected):
    run = await restore(shop, file)
    assert await finish(ritornello_server, shop, run) == expected
    assert shop.done == ["ship"]


@pytest.mark.parametrize("length", [3, 4], ids=["sent", "recorded"])
async def test_a_choice_that_was_not_offered_is_asked_again(ritornello_server, shop, length):
    run = await restore(shop, "question-d4861e5.json", length)
    client = await shop.app._opened()  # noqa: SLF001
    async with ritornello_server.run(shop.app) as running:
        await running.advance("3h")
        (again,) = await client.questions()
        await client.answer(again.id, "no")
        await run.send("go")
        assert await run.result() == ["no", "ship"]


async def test_a_restart_without_a_random_value_gets_new_keys(ritornello_server, shop):
    run = await restore(shop, "restart-1204ff5.json", length=1)
    client = await shop.app._opened()  # noqa: SLF001
    # This run has the same creation time, and has not restarted. So it has the first round's keys.
    first = await client.new("restart", '{"function":"restart","args":[0]}', after=0)
    async with ritornello_server.run(shop.app) as running:
        await running.advance("3h")
    first_key = json.loads((await client.get(first.id)).chunks[1])["value"]
    key = json.loads((await client.get(run.id)).chunks[-2])["value"]
    assert key != first_key

    await run.rewind(0)
    assert (await finish(ritornello_server, shop, run))[0] == key


async def test_the_note_of_a_restart_keeps_the_keys_after_a_rewind(ritornello_server, shop):
    file = "restart-note-d4861e5.json"
    recorded_key = json.loads(load(SAVED / file)["chunks"][2])["value"]
    run = await restore(shop, file)
    await run.rewind(0)
    key, _ = await finish(ritornello_server, shop, run)
    assert key == recorded_key


async def test_all_pages_of_kept_steps_are_read(ritornello_server, shop):
    @shop.app.function(history="summary")
    async def paged() -> None: ...

    async with ritornello_server.run(shop.app):
        run = await paged.start()
        await run.result()

    saved = load(SAVED / "paged-2182d9a.json.xz")
    assert len(saved["pages"]) == 3
    client = await shop.app._opened()  # noqa: SLF001
    for key, page in saved["pages"].items():
        session = await client.new("steps.paged", key=run.id + key.removeprefix(saved["id"]))
        held = {"id": session.id, "epoch": session.epoch}
        await client._ask_all([{"op": "finish", **held, "data": page.encode(), "keep": 86_400}])  # noqa: SLF001

    values = [step.value for step in await run.steps()]
    assert values == [make_filler(number) for number in range(PAGED_STEPS)]

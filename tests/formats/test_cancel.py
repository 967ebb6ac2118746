"""From format 14 on, the step that cancels a child says if the child undoes its steps."""

import json
from pathlib import Path

import pytest

import ritornello

pytestmark = pytest.mark.live

SAVED = Path(__file__).with_name("runs-14.json")


def shop(app):
    @app.function
    async def hold(seat: str) -> None:
        await app.receive(f"paid {seat}")

    @app.function
    async def change_seat() -> bool:
        child = await hold.start("14C", key="seat")
        await child.cancel()
        await app.receive("go")
        return (await hold.start("14C", key="seat")).created

    return hold, change_seat


@pytest.mark.parametrize("case", ["saved", "earlier"])
async def test_a_replay_leaves_the_key_to_a_child_that_undoes_its_steps(ritornello_server, case):
    call, start, cancel = json.loads(SAVED.read_text())["change_seat"]
    if case == "earlier":
        del cancel["undoes"]
    app = ritornello.App()
    hold, change_seat = shop(app)
    async with ritornello_server.run(app):
        assert (await hold.start("14C", key="seat")).id == start["value"]
        client = await app._opened()  # noqa: SLF001
        run = await client.new("change_seat", json.dumps(call), key="a", after="1m")
        for record in (start, cancel):
            await client.append(run.id, json.dumps(record))
        await change_seat.send("a", "go")
        assert await (await change_seat.get("a")).result() == (case == "earlier")

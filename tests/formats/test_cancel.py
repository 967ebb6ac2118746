"""In formats 14 to 20, the step that cancels a child may have the field `undoes`."""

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
async def test_a_run_continues_after_it_has_cancelled_a_child(ritornello_server, case):
    call, start, cancel = json.loads(SAVED.read_text())["change_seat"]
    if case == "earlier":
        del cancel["undoes"]
    app = ritornello.App()
    hold, change_seat = shop(app)
    async with ritornello_server.run(app):
        child = await hold.start("14C", key="seat")
        assert child.id == start["value"]
        await child.cancel()
        client = await app._opened()  # noqa: SLF001
        run = await client.new("change_seat", json.dumps(call), key="a", after="1m")
        for record in (start, cancel):
            await client.append(run.id, json.dumps(record))
        await change_seat.send("a", "go")
        assert await (await change_seat.get("a")).result()

"""A connection leaves nothing behind for the garbage collector, which ignores frozen objects."""

import gc
from collections.abc import Iterator
from pathlib import Path

import pytest

from ritornello_api.holding.consumers import Consumer
from ritornello_api.holding.endings import Ending
from ritornello_api.holding.waiting import Waiter
from ritornello_api.websocket.connection import Connection
from ritornello_api.websocket.service import Service
from tests.api.servers import server, until
from tests.api.websocket.clients import connect


@pytest.fixture
def no_collector() -> Iterator[None]:
    """Objects that exist are hidden from `gc.get_objects`, and no new cycle is freed."""
    gc.collect()
    gc.freeze()
    gc.disable()
    yield
    gc.enable()
    gc.unfreeze()


def parts() -> list[object]:
    """Not with weak references, because compiled classes have none."""
    kinds = (Connection, Consumer, Ending, Service, Waiter)
    return [one for one in gc.get_objects() if type(one) in kinds]


@pytest.mark.usefixtures("no_collector")
async def test_a_closed_connection_is_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    async with server(tmp_path) as running:
        async with connect(running) as ws:
            await ws.ask("new", theme=7, text="a", repeat_after=0)
            await ws.ask("credit", themes=[7], count=2)
            session = (await ws.push("session"))["session"]
            held = {"id": session["id"], "epoch": session["epoch"]}
            answers = [
                await ws.ask("append", **held, text="b"),
                await ws.ask("touch", **held),
                await ws.ask("new", theme=8, idempotency_key="a"),
                await ws.ask("new", theme=8, repeat_after=0),
                await ws.ask("acquire", themes=[8], wait=5),
                await ws.ask("acquire", themes=[8], wait=0.01),
                await ws.ask("get", id=session["id"], wait=0.01),
                await ws.ask("heartbeat"),
                await ws.ask("resume", sessions=[held], was=[]),
            ]
            assert not any("error" in one for one in answers)
            assert {type(one) for one in parts()} >= {Connection, Consumer, Service}
        await until(lambda: not parts())

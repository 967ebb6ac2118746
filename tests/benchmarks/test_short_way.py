"""A single operation passes through few functions.

A failure lists the calls in order of time.
"""

import asyncio
import sys
import threading
from dataclasses import replace
from pathlib import Path
from types import FrameType

import pytest
import uvloop

import ritornello_api
import ritornello_cluster
import ritornello_state
from tests.api.servers import REPLICA, server
from tests.api.websocket.clients import connect
from tests.support.waiting import until

pytestmark = pytest.mark.live


# So that an operation is rarely interrupted by periodic work.
RARE_PULSES = replace(
    REPLICA, pulse_ms=1000, consensus=replace(REPLICA.consensus, heartbeat_ms=450)
)
CALLS_MAX = 150
SOURCES = tuple(
    str(Path(package.__file__).parent)
    for package in (ritornello_api, ritornello_cluster, ritornello_state)
)


async def calls_of_an_append(tmp_path: Path) -> list[str]:
    calls: list[str] = []

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(SOURCES):
            calls.append(frame.f_code.co_qualname)

    threading.setprofile(count)  # also for the journal's thread
    try:
        async with (
            server(tmp_path, replica=RARE_PULSES) as running,
            connect(running) as ws,
        ):
            await until(lambda: running.front.activity.is_counting)  # this adds a call
            await ws.ask("new", theme=7, text="a", repeat_after=0)
            (session,) = (await ws.ask("acquire", themes=[7], wait=5))["sessions"]
            found = []
            sys.setprofile(count)
            for _ in range(25):
                await asyncio.sleep(0.01)  # until the node is idle
                calls.clear()
                await ws.ask("append", id=session["id"], epoch=session["epoch"], text="b")
                await asyncio.sleep(0.01)
                found.append(calls[:])
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    return min(found, key=len)  # the one without periodic work


def test_an_append_calls_few_functions(tmp_path: Path) -> None:
    calls = uvloop.run(calls_of_an_append(tmp_path))  # the server's loop
    assert len(calls) <= CALLS_MAX, "\n".join(calls)

"""All free slots of a worker are refilled by the next commit, with one Acquire."""

import pytest

from ritornello_state.operations import New, SetPolicy
from tests.api.servers import Running
from tests.api.websocket.clients import connect, do

pytestmark = pytest.mark.live

THEME = 7


async def test_credit_joins_the_unsent_acquire_behind_its_verdict(node: Running) -> None:
    await do(node, SetPolicy(THEME, (("in_order", 1),)))
    await do(node, New(THEME, group="a", priority=0, repeat_after_ms=0))
    await do(node, New(THEME, b"next", group="a", priority=0, repeat_after_ms=0))
    for _ in range(20):
        await do(node, New(THEME, repeat_after_ms=0))

    async with connect(node) as ws:
        await ws.ask("credit", themes=[THEME])
        first = (await ws.push("session"))["session"]
        acquires = node.front.waiters.acquires
        await ws.ask_all(
            *(ws.request("credit", themes=[THEME]) for _ in range(9)),
            ws.request("remove", id=first["id"], epoch=first["epoch"]),
            ws.request("credit", themes=[THEME]),
        )
        keys = [(await ws.push("session"))["session"]["key"] for _ in range(10)]
        assert keys == ["next", *[None] * 9]
        assert node.front.waiters.acquires == acquires + 1


async def test_a_large_credit_is_served_in_one_frame(node: Running) -> None:
    async with connect(node) as ws:
        await ws.ask_all(*(ws.request("new", theme=THEME, repeat_after=0) for _ in range(1100)))
        await ws.send(ws.request("credit", themes=[THEME], count=1024))
        while not ws.pushes:
            await ws.read()
        assert len(ws.pushes) == 1024

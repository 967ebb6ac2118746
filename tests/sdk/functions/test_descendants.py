"""Cancels random trees of runs.

A node starts its children, and then sleeps, parks or restarts. A leaf may return. A *late* node is
in the middle of a start until the root has passed the cancellation on. These things must never
happen:

- a descendant continues, or stays open;
- an open descendant does not undo its step, or does so twice;
- a run that undoes something is cancelled, or its child;
- a run of another tree is cancelled.
"""

import asyncio
import random
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

import ritornello
from ritornello import Cancelled, Park
from ritornello.functions.replay_check import Checker
from ritornello.sessions.bridge import run as blocking
from ritornello.testing import LocalServer
from tests.suite.tiers import slow_except

pytestmark = pytest.mark.live


OPTIONS: dict[str, Any] = {"plain": {}, "unkept": {"keep": 0}}


@dataclass
class Node:
    name: str
    function: str
    then: str
    children: list[Node]


def tree(chance: random.Random, name: str, depth: int) -> Node:
    then = chance.choice(
        ["sleep", "sleep", "sleep" if depth else "return", "park", "restart", "late"]
    )
    style = "def" if then == "late" else chance.choice(["def", "async"])
    count = chance.randint(1, 2) if depth else 0
    children = [tree(chance, f"{name}.{one}", depth - 1) for one in range(count)]
    return Node(name, f"{chance.choice([*OPTIONS])}_{style}", then, children)


class Stage(ritornello.Hooks):
    """The functions of the tests, with a log of their actions."""

    def __init__(self) -> None:
        self.app = app = ritornello.App(hooks=[self])
        self.done: list[tuple[str, str]] = []
        self.is_passed_on = threading.Event()
        self.late_starts = 0
        self.functions: dict[str, Any] = {}

        @app.function
        async def refund(name: str, is_last: bool = False) -> None:  # noqa: FBT002
            if is_last:
                await app.sleep("2h")
                await app.step(self.note, "refund", name)
            else:
                await refund.start(name, True)  # noqa: FBT003

        async def live(style: Any, node: Node) -> None:
            """`style` is the app for `async def`, or the app for `def`."""

            async def do(found: Any) -> None:
                if style._is_async:
                    await found

            def view(function: Any) -> Any:
                return function.aio if style._is_async else function.sync

            try:
                if node.then != "restarted":
                    await do(style.step(self.note, "reserve", node.name))
                for one in node.children:
                    child = view(self.functions[one.function])
                    await do(
                        child.start_many([(one,)]) if node.then == "late" else child.start(one)
                    )
                if node.then == "restart":
                    style.restart(Node(node.name, node.function, "restarted", []))
                if node.then == "park":
                    await do(style.step(park))
                if node.then != "return":
                    await do(style.sleep("1d"))
                    await do(style.step(self.note, "continue", node.name))
            except Cancelled:
                await do(style.step(self.note, "release", node.name))
                await do(view(refund).start(node.name))
                await do(style.sleep("1h"))
                raise
            await do(style.step.options(always=True)(self.note, "return", node.name))

        async def with_loop(node: Node) -> None:
            await live(app, node)

        def without_loop(node: Node) -> None:
            blocking(live(app.sync, node))

        for name, options in OPTIONS.items():
            for full, style, call in (
                (f"{name}_async", app, with_loop),
                (f"{name}_def", app.sync, without_loop),
            ):
                self.functions[full] = style.function(name=full, **options)(call)

    def note(self, what: str, name: str) -> None:
        self.done.append((what, name))
        if (what, name) == ("release", "root"):
            self.is_passed_on.set()

    def names(self, what: str) -> list[str]:
        return sorted(name for one, name in self.done if one == what)

    @contextmanager
    def step(self, run: ritornello.CurrentRun, name: str) -> Iterator[None]:  # noqa: ARG002
        if name.endswith("start_many"):
            self.late_starts += 1
            assert self.is_passed_on.wait(20)
        yield


def park() -> None:
    raise Park


async def cancel_tree(server: LocalServer, root: Node, chance: random.Random) -> Stage:
    stage = Stage()
    other = Node("other", "plain_async", "sleep", [Node("other.0", "plain_def", "sleep", [])])
    async with server.run(stage.app) as running:
        if chance.random() < 0.5:
            running.kill()
        run = await stage.functions[root.function].aio.start(root)
        await stage.functions[other.function].start(other)
        # Cancel while the tree grows, or when it has come to rest.
        count, pause_s = -1, chance.choice([0.005, 0.15])
        while count < len(stage.done) or ("reserve", "root") not in stage.done:
            count = len(stage.done)
            await asyncio.sleep(pause_s)
        await run.cancel()
        await running.advance("2d")
        assert [one async for one in stage.app.runs(ended=False)] == []
    assert stage.names("continue") == ["other", "other.0"]
    assert stage.names("refund") == stage.names("release") == sorted({*stage.names("release")})
    nodes = [root]
    for one in nodes:
        nodes += one.children
        if ("reserve", one.name) in stage.done:
            assert (("release", one.name) in stage.done) != (("return", one.name) in stage.done)
    return stage


@pytest.mark.parametrize("seed", range(2))
async def test_random_trees(ritornello_server: LocalServer, seed: int) -> None:
    chance = random.Random(seed)
    children = [tree(chance, f"root.{one}", 2) for one in range(2)]
    root = Node("root", f"plain_{chance.choice(['def', 'async'])}", "sleep", children)
    await cancel_tree(ritornello_server, root, chance)


@pytest.mark.quick
@pytest.mark.parametrize("function", slow_except(["plain_def", "unkept_def"], "plain_def"))
async def test_a_child_that_is_being_started_does_not_escape(
    ritornello_server: LocalServer, function: str
) -> None:
    late = Node("late", function, "late", [Node("last", "plain_async", "sleep", [])])
    root = Node("root", "plain_async", "sleep", [Node("middle", "plain_def", "sleep", [late])])
    stage = await cancel_tree(ritornello_server, root, random.Random(0))
    assert stage.late_starts


def test_a_look_for_a_cancellation_loses_no_message(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()
    sent: list[str] = []

    @app.function
    def collect() -> Any:
        found = app.receive("item", timeout=0)
        if found is None and not sent:  # the message comes just before the function returns
            sent.append("late")
            client.send(("collect", "all"), "item", '"late"')
            time.sleep(0.1)
        return found

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        assert collect.start(key="all").result() == "late"


def test_a_check_passes_no_cancellation_on(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def tour(is_root: bool) -> None:
        if is_root:
            tour.start(False, key="child")  # noqa: FBT003
        app.sleep("1d")

    with ritornello_server.run(app) as running:
        tour.start(True, key="root")  # noqa: FBT003
        running.advance(0)
    with ritornello_server.sync_client() as client:
        client.send(("tour", "root"), "ritornello.cancel")  # `cancel` would reach the child itself
        assert Checker(app._definitions[0]).check([client.get(("tour", "root"))]) == [None]
        assert not client.get(("tour", "child")).messages

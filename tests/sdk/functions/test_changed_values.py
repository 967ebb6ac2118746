"""Values that differ after a rewind, and values that steps change."""

import asyncio
import copy
import random
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime
from fractions import Fraction
from pathlib import Path
from typing import Any
from uuid import uuid4

import aiohttp
import pytest

import ritornello
import ritornello.sync
from ritornello.errors import RunParked
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live


@dataclass
class Transfer:
    source: str
    target: str


class Client:
    def __init__(self) -> None:
        self.calls = random.random()


def keys_after_rewinds(server: LocalServer, makers: list[Callable[[], Any]], to: int) -> list[str]:
    """Do a step once with each value. Each time it fails once, and must keep its key."""
    app, keys = ritornello.sync.App(), list[str]()

    def charge(_: object) -> None:
        keys.append(ritornello.step_key())
        if len(keys) % 2:
            raise ConnectionError

    @app.function
    def pay() -> None:
        app.step(str)
        app.step(charge, makers[len(keys) // 2]())
        raise ritornello.Park("look")

    with server.run(app):
        run = pay.start()
        for number in range(len(makers)):
            if number:
                run.rewind(to)
            with pytest.raises(RunParked, match="look"):
                run.result()
    assert keys[::2] == keys[1::2]
    return keys[::2]


def linked(count: int) -> list[Any]:
    """Make lists that all contain each other."""
    found: list[Any] = [[] for _ in range(count)]
    for one in found:
        one.extend(found)
    return found


DIFFERENT = {
    "swapped": ({"from": "a", "to": "b"}, {"from": "b", "to": "a"}),
    "order": ([1, 2], [2, 1]),
    "long list": ([*range(200)], [*range(199), 0]),
    "long text": ("x" * 3000 + "a", "x" * 3000 + "b"),
    "bytes": (b"\xff", b"\xfe"),
    "big number": (3 * 10**11, 4 * 10**11),
    "place": (52.52 + 8e-6, 52.52 + 9e-6),
    "date": (date(2001, 1, 1), date(2001, 2, 1)),
    "time": (datetime(2001, 1, 1, 9, tzinfo=UTC), datetime(2001, 1, 1, 10, tzinfo=UTC)),
    "dataclass": (Transfer("a", "b"), Transfer("b", "a")),
    "path": (Path("a"), Path("b")),
    "fraction": (Fraction(1, 3), Fraction(2, 3)),
    "deque": (deque("ab"), deque("ba")),
}


@pytest.mark.parametrize(("kind", "to"), [*((one, 0) for one in DIFFERENT), ("swapped", 1)])
def test_after_a_rewind_only_other_values_get_another_key(
    ritornello_server: LocalServer, kind: str, to: int
) -> None:
    one, other = DIFFERENT[kind]
    makers = [lambda: one, lambda: other, lambda: one, lambda: other]
    keys = keys_after_rewinds(ritornello_server, makers, to)
    assert keys[0] == keys[2] != keys[1] == keys[3]


def test_new_ids_and_times_keep_the_key_after_a_rewind_with_a_warning(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    def made(*names: str) -> Callable[[], Any]:
        return lambda: [names, uuid4(), time.time(), time.time_ns(), datetime.now(UTC), Client()]

    keys = keys_after_rewinds(ritornello_server, [made(*"ab"), made(*"ab"), made(*"ba")], 0)
    assert keys[0] == keys[1] != keys[2]
    assert "the step charge of run 1 keeps its key after the rewind" in caplog.text


@pytest.mark.parametrize(
    "values", [("DE89370400440532013000", "DE02120300000000202051"), (linked(14), linked(15))]
)
def test_tokens_and_cycles_keep_the_key_after_a_rewind_with_a_warning(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture, values: tuple[Any, Any]
) -> None:
    keys = keys_after_rewinds(ritornello_server, [lambda: values[0], lambda: values[1]], 0)
    assert keys[0] == keys[1]
    assert "the step charge of run 1 keeps its key after the rewind" in caplog.text


def test_a_value_that_only_seems_stable_has_one_key_in_all_attempts(
    ritornello_server: LocalServer,
) -> None:
    numbers = iter(range(10**11, 10**12))
    keys_after_rewinds(ritornello_server, [numbers.__next__] * 3, 1)


@pytest.mark.parametrize("by", ["client", "server"])
async def test_swapped_values_start_other_children_and_send_other_messages(
    ritornello_server: LocalServer, by: str
) -> None:
    app, moved, accounts = ritornello.App(), [], ["a", "b"]

    @app.function
    async def move(what: dict[str, str]) -> None:
        await app.step(moved.append, what["from"])

    @app.function
    async def inbox() -> None:
        await app.receive("never")

    @app.function
    async def pay() -> None:
        what = {"from": accounts[0], "to": accounts[1]}
        await move.start(what)
        await move.start_many([(what,)])
        await inbox.send("all", "moved", what, start=())
        await app.sleep("1d")

    async with ritornello_server.run(app) as running, aiohttp.ClientSession() as http:
        run = await pay.start()
        for order in ("ab", "ba", "ab", "ba"):
            await running.advance(0)
            accounts[:] = order
            if by == "client":
                await run.rewind(0)
            else:
                url = f"{ritornello_server.url}/v1/runs/{run.id}/rewind"
                await http.post(url, json={"to": 0}, raise_for_status=True)
        await run.result()
        assert len((await (await inbox.get("all")).status()).messages) == 2
    assert moved == [*"aabb"]


# Steps that change their arguments


def add_tax(order: dict[str, Any]) -> dict[str, Any]:
    order["total"] += 19
    return order


def tax_in_place(order: dict[str, Any]) -> None:
    order["total"] += 19


COPIES: dict[str, Callable[[dict[str, Any]], object]] = {
    "dict": dict,
    "deep": copy.deepcopy,
    "more": lambda order: {**order, "note": "fragile"},
    "inside": lambda order: {"orders": [dict(order)]},
    "result": dict,
}


@pytest.mark.usefixtures("shown")
@pytest.mark.parametrize("how", COPIES)
def test_a_copy_of_a_changed_value_keeps_its_key(ritornello_server: LocalServer, how: str) -> None:
    app, keys = ritornello.sync.App(), []

    def charge(_: object) -> None:
        keys.append(ritornello.step_key())
        if len(keys) == 1:
            raise ConnectionError

    @app.function
    def pay(order: dict[str, Any]) -> None:
        for _ in range(2):
            if how == "result":
                order = app.step(add_tax, order)
            else:
                app.step(tax_in_place, order)
        app.step(charge, COPIES[how](order))

    with ritornello_server.run(app):
        pay.start({"id": 1, "total": 100}).result()
    assert keys[0] == keys[1]


def test_a_test_without_a_replay_shows_the_changes_that_matter(ritornello_server, shown) -> None:
    app, shared = ritornello.sync.App(), list[int]()

    def helper(order: dict[str, Any]) -> None:
        app.step(tax_in_place, order=order)

    @app.function
    def harmless(order: dict[str, Any]) -> Any:
        order = app.step(add_tax, order)
        app.step(tax_in_place, dict(order))
        app.step(shared.append, 1)
        return order["total"], shared

    @app.function
    def harmful(one: dict[str, Any], other: dict[str, Any], items: list[int]) -> Any:
        helper(one)
        app.step(lambda: add_tax(other))
        app.step(items.append, 1)
        return one, other, items

    order = {"total": 100}
    with ritornello_server.run(app):
        harmless.start(order).result()
        harmful.start(order, order, []).result()
    changed = [str(one.message).split(" changes ")[1].split(".")[0] for one in shown]
    assert changed == ["the variable one", "the variable other", "the variable items"]
    assert {one.filename for one in shown} == {__file__}


async def test_changes_in_tasks_are_shown_too(ritornello_server, shown) -> None:
    app = ritornello.App()

    @app.function
    async def cured(order: dict[str, Any]) -> Any:
        try:
            order = await app.step(add_tax, order)
        except ValueError:
            return order
        return await asyncio.gather(app.step(add_tax, order))

    @app.function
    async def ignores(order: dict[str, Any]) -> Any:
        await app.step(add_tax, order)
        return order

    @app.function
    async def spreads(orders: list[dict[str, Any]]) -> Any:
        await asyncio.gather(*(app.step(tax_in_place, one) for one in orders))
        return orders

    order = {"total": 100}
    async with ritornello_server.run(app):
        await (await cured.start(order)).result()
        await (await ignores.start(order)).result()
        await (await spreads.start([order, order])).result()
    named = [str(one.message).split(" changes ")[0] for one in shown]
    assert named == ["the step add_tax of ignores", "the step tax_in_place of spreads"]


@pytest.mark.usefixtures("shown")
@pytest.mark.parametrize("passed", [dict, lambda order: order])
def test_a_changed_value_is_told_apart_after_a_rewind(
    ritornello_server: LocalServer,
    caplog: pytest.LogCaptureFixture,
    passed: Callable[[Any], object],
) -> None:
    app, keys, tries = ritornello.sync.App(), list[str](), [("ab", 19), ("ab", 20), ("ba", 19)]

    def tax(order: dict[str, Any]) -> None:
        order["total"] += tries[len(keys)][1]

    @app.function
    def pay() -> None:
        order = {"accounts": [*tries[len(keys)][0]], "total": 100}
        app.step(tax, order)
        app.step(lambda _: keys.append(ritornello.step_key()), passed(order))
        raise ritornello.Park("look")

    with ritornello_server.run(app):
        run = pay.start()
        for number in range(3):
            if number:
                run.rewind(0)
            with pytest.raises(RunParked):
                run.result()
    assert keys[0] == keys[1] != keys[2]
    assert "<lambda> of run 1 keeps its key after the rewind" in caplog.text

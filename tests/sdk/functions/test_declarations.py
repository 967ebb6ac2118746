"""Workers declare their functions."""

import asyncio
import json
import socket
import time
from dataclasses import dataclass, make_dataclass
from datetime import datetime
from itertools import count
from typing import Any, Literal
from uuid import UUID, uuid4

import pydantic
import pytest

import ritornello
from ritornello.app.registration.presence import Presence
from ritornello.errors import NotConnected
from ritornello.testing import LocalServer
from tests.sdk.functions.routes import get
from tests.sdk.functions.working import working

pytestmark = pytest.mark.live


@dataclass
class Order:
    default: str = uuid4().hex


class Street(pydantic.BaseModel):
    name: str


class Address(pydantic.BaseModel):
    street: Street
    seen: datetime = datetime.now()  # noqa: DTZ005 - differs between processes


async def test_a_worker_declares_its_functions_while_it_runs(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function(max_attempts=3, keep="2h", history="full", cron="@daily")
    async def ship(id: int = 1, /, note="", *more: int, fast: bool = False, **rest: int) -> None:
        """
        Ship an order.

        With care.
        """

    async with ritornello_server.run(app) as running:
        await running.advance("1h")
        found = get(ritornello_server, "functions/ship")
    (worker,) = found["workers"]
    assert (worker["host"], worker["slots"], worker["active"]) == (socket.gethostname(), 10, 0)
    assert worker["release"][0].isdigit()
    declaration = found["declaration"]
    assert [tuple(one.values()) for one in declaration.pop("parameters")] == [
        ("id", "positional", False),
        ("note", "either", False),
        ("more", "args", False),
        ("fast", "keyword", False),
        ("rest", "kwargs", False),
    ]
    assert declaration.pop("schedule")["cron"] == "@daily"
    assert declaration.pop("schema")["properties"] == {
        "id": {"type": "integer"},
        "note": {},
        "fast": {"type": "boolean"},
    }
    assert declaration == {
        "doc": "Ship an order.",
        "attempts": 3,
        "undo": True,
        "keep_ms": 7_200_000,
        "history": "full",
    }
    assert get(ritornello_server, "workers")["workers"] == []


def test_a_schema_has_classes_but_no_default_values(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def ship(order: Order, to: Address, secret: str = "hunter2") -> None: ...  # noqa: S107 - an example

    with ritornello_server.run(app):
        schema = get(ritornello_server, "functions/ship")["declaration"]["schema"]
    assert schema["required"] == ["order", "to"]
    assert schema["$defs"]["Order"]["properties"] == {"default": {"type": "string"}}
    assert schema["properties"]["to"]["properties"]["street"] == {"$ref": "#/$defs/Street"}
    assert schema["$defs"]["Street"]["required"] == ["name"]
    assert json.dumps(schema).count('"default"') == 1


def test_an_annotation_without_a_schema_stops_no_worker(ritornello_server: LocalServer) -> None:
    deep: Any = int
    for _ in range(70):
        deep = list[deep]
    wide = make_dataclass("Wide", [(f"field_{one}_{'x' * 300}", int) for one in range(120)])
    kinds = [
        socket.socket,
        Order | UUID | str,
        "Undefined",
        7,
        Literal[2**70],
        deep,
        wide,
    ]
    app = ritornello.sync.App()
    for number, kind in enumerate(kinds):

        def odd(value=None) -> None: ...

        odd.__annotations__, odd.__doc__ = {"value": kind}, "\ud800" * 600
        app.function(name=f"odd{number}", max_attempts=0)(odd)
    with ritornello_server.run(app):
        (worker,) = get(ritornello_server, "workers")["workers"]
    assert len(worker["functions"]) == len(kinds)


@pytest.mark.parametrize("style", ["async", "def", "mixed"])
def test_a_worker_has_more_functions_than_one_acquire_can_name(
    ritornello_server: LocalServer, style: str
) -> None:
    async def with_loop() -> int:
        return 7

    def with_thread() -> int:
        return 7

    app, functions = ritornello.sync.App(), []
    for number in range(300):
        options = {"name": f"job{number}", "max_active": number % 3 or None}
        if style == "async" or (style == "mixed" and number % 2):
            functions.append(app.aio.function(**options)(with_loop).sync)
        else:
            functions.append(app.function(**options)(with_thread))
    with ritornello_server.run(app):
        runs = [one.start() for one in functions[::23]]
        assert {one.result() for one in runs} == {7}
        assert len(get(ritornello_server, "workers")["workers"][0]["functions"]) == 300
        assert get(ritornello_server, "themes/job299")["policy"]["max_active"] == 2


async def test_a_worker_renews_its_record_while_its_event_loop_is_blocked(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ritornello_api.routes.functions.workers.WORKER_RENEWS_MS", 20)
    app = ritornello.App(ritornello_server.url)

    @app.function(max_attempts=1)
    async def block() -> None:
        for _ in range(2):
            while [one["active"] for one in get(ritornello_server, "workers")["workers"]] != [1]:
                time.sleep(0.01)  # noqa: ASYNC251 - on purpose
            ritornello_server.clock.advance(91)  # the record expires

    async with working(app):
        await (await block.start()).result(timeout=60)


@pytest.mark.parametrize(("unanswered", "is_declared"), [(1, True), (1_000, False)])
async def test_runs_wait_a_while_for_a_late_declaration(
    ritornello_server: LocalServer,
    monkeypatch: pytest.MonkeyPatch,
    unanswered: int,
    *,
    is_declared: bool,
) -> None:
    app, ask, tries = ritornello.App(ritornello_server.url), vars(Presence)["_ask"], count()

    async def ask_late(*args: Any) -> Any:
        if next(tries) < unanswered:
            raise NotConnected("the server is still starting")
        return await ask(*args)

    @app.function
    async def ship() -> bool:
        return bool((await asyncio.to_thread(get, ritornello_server, "functions"))["functions"])

    monkeypatch.setattr(Presence, "_ask", ask_late)
    monkeypatch.setattr("ritornello.app.registration.presence.TIMEOUT_S", 60)
    run = await ship.start()
    async with working(app):
        assert await run.result(timeout=60) is is_declared

"""A server and a worker, which bring runs into the states of the cases."""

import asyncio
import json
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from ritornello import App, Cancelled, Later, current_run
from ritornello_api.schemas.identifiers import theme_number
from tests.api.servers import Running, server
from tests.conformance.cases import Then
from tests.sdk.functions.working import working
from tests.support.waiting import until

_PATIENCE_S = 30  # generous, for busy machines
_CLOSED = ConnectionError("the bank is closed")


class State(NamedTuple):
    """Each state has a function of its name. It does the steps `reserve` and `charge`."""

    phase: str
    options: dict[str, Any] = {}  # noqa: RUF012 - never changed
    errors: tuple[Exception, ...] = ()  # of the first attempts to charge


STATES = {
    "planned": State("planned"),
    "running": State("running"),
    "sleeping": State("sleeping"),
    "waiting": State("waiting"),
    "racing": State("waiting"),  # for a message, and for the end of a sleep
    "holding": State("waiting"),  # with a child, and before a clean-up
    "returning": State("waiting"),  # it returns after `Cancelled`
    "failing": State("failing", {"repeat_ms": "1h"}, (_CLOSED,)),
    "parked": State("parked", {"max_attempts": 1}, (_CLOSED,)),
    "returned": State("returned"),
    "cancelled": State("cancelled"),
    "gone": State("gone"),
    "restarted": State("waiting", {"repeat_ms": 1}, (_CLOSED,)),
    "recovered": State("returned", {"repeat_ms": 1}, (*[_CLOSED] * 3, Later(0.001, "it restarts"))),
    "put_off": State("sleeping", {}, (Later("1h", "it sleeps"),)),
}


class Run(NamedTuple):
    function: str
    key: str
    id: str


def request(url: str, method: str, path: str, fields: object = None) -> Any:
    """The server's answer, or its problem document."""
    connection = HTTPConnection(url.removeprefix("http://"), timeout=_PATIENCE_S)
    try:
        body = None if fields is None else json.dumps(fields)
        connection.request(method, path, body, {"Accept": "application/json"})
        return json.load(connection.getresponse())
    finally:
        connection.close()


def settled(read: Callable[[], object], wanted: object) -> object:
    """Read until the value is the wanted one, or time is up. Returns the last value."""
    end_s, pause_s = time.monotonic() + _PATIENCE_S, 0.02
    while (found := read()) != wanted and time.monotonic() < end_s:
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 1)
    return found


class Stage:
    def __init__(self) -> None:
        self.url = ""
        self._done: defaultdict[str, list[str]] = defaultdict(list)  # the steps, by key
        self._attempts: defaultdict[str, int] = defaultdict(int)
        self._numbers = count()
        self._functions: dict[str, Any] = {}
        self._shared: dict[str, Run] = {}
        self._ending = asyncio.Event()

    @asynccontextmanager
    async def serving(self, directory: Path) -> AsyncIterator[Running]:
        async with server(directory) as running:
            self.url, app = running.url, App(running.url, errors="message")
            for state in STATES:
                self._define(app, state)
            async with working(app):
                is_declared = running.front.gateway.is_declared
                await until(lambda: all(is_declared(theme_number(one)) for one in STATES))
                try:
                    yield running
                finally:
                    self._ending.set()

    def _define(self, app: App, state: str) -> None:
        errors = STATES[state].errors

        def reserve(key: str) -> None:
            self._done[key].append("reserve")

        def refund(key: str) -> None:
            self._done[key].append("refund")

        async def charge(key: str) -> None:
            attempt = self._attempts[key]
            self._attempts[key] += 1
            if attempt < len(errors):
                raise errors[attempt].with_traceback(None)
            if state == "running" and not attempt:
                await until(lambda: self._ending.is_set() or current_run().is_cancelled, 1e6)
                return
            self._done[key].append("charge")

        @app.function(name=state, **STATES[state].options)
        async def order(key: str, has_restarted: bool = False) -> None:  # noqa: FBT002
            await app.step(reserve, key)
            try:
                await app.step(charge, key)
                if state == "running":
                    await app.sleep(0)
            except Cancelled:
                await app.step(refund, key)
                raise
            if state == "sleeping":
                await app.sleep("1h")
            elif state == "holding":
                await self._functions["planned"].start("child", key=key, after="1d")
                try:
                    await app.receive("paid")
                finally:
                    await app.step(refund, key)
            elif state == "racing":
                tasks = map(asyncio.ensure_future, (app.receive("paid"), app.sleep("1h")))
                await asyncio.wait([*tasks], return_when=asyncio.FIRST_COMPLETED)
            elif state == "restarted" and not has_restarted:
                app.restart(key, has_restarted=True)
            elif state == "cancelled" or STATES[state].phase == "waiting":
                try:
                    await app.receive("paid")
                except Cancelled:
                    await app.step(refund, key)
                    if state != "returning":
                        raise

        self._functions[state] = order

    def shared(self, state: str) -> Run:
        """A run for the cases that must not change it."""
        if state not in self._shared:
            self._shared[state] = self.new(state)
        return self._shared[state]

    def new(self, state: str) -> Run:
        key = f"order-{next(self._numbers)}"
        if state == "gone":
            return Run(state, key, "fffff")
        fields = {"args": [key], "key": key, "after": 3600 * (state == "planned")}
        run = Run(
            state, key, request(self.url, "POST", f"/v1/functions/{state}/runs", fields)["id"]
        )
        if state == "running":
            assert settled(lambda: self._attempts[key], 1)
        if state == "cancelled":
            assert settled(lambda: self.phase(run), "waiting") == "waiting"
            request(self.url, "POST", f"/v1/runs/{run.id}/cancel", {"force": True})
        assert settled(lambda: self.phase(run), STATES[state].phase) == STATES[state].phase
        self._done[key].clear()
        return run

    def phase(self, run: Run) -> str:
        found = request(self.url, "GET", f"/v1/runs/{run.id}")
        return "gone" if found.get("code") == "run_not_found" else found["phase"]

    def cancelled_by(self, run: Run) -> str | None:
        return request(self.url, "GET", f"/v1/runs/{run.id}").get("cancelled_by")

    def outcome(self, run: Run) -> Then:
        """The phase of a run, and the steps that it has done since `new` returned it."""
        return Then(self.phase(run), tuple(self._done[run.key]))

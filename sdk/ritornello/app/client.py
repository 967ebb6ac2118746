"""The client that `App.client` returns.

A program creates it during its import, before `--url` or a test has chosen the cluster. So it has
no connections, and finds those of its app at each call.
"""

from collections.abc import Callable
from functools import partial
from typing import Self, TypeVar

from ritornello.app.parts import AppParts
from ritornello.fields import Fields, Seconds
from ritornello.functions.calling.headroom import create_with_headroom, holder_for, with_headroom
from ritornello.functions.calling.stray_starts import check_write
from ritornello.functions.execution.effects import on_client_write
from ritornello.models import Created, Trace
from ritornello.sessions.bridge import Bridge
from ritornello.sessions.calls import Calls
from ritornello.sessions.client import Client, ClientBase
from ritornello.sessions.session import Session
from ritornello.sessions.session_base import HeldSession
from ritornello.transport.core import Core
from ritornello.transport.requests import Request
from ritornello.transport.rest import Ask
from ritornello.values.encoding import set_type_of_answer

S = TypeVar("S", bound=HeldSession)
T = TypeVar("T")


def trace_for(parts: AppParts, given: Trace | None) -> Trace | None:
    """The trace for a new session: the given one, or else that of the options or of a hook."""
    trace = given or (parts.options.trace and parts.options.trace())
    for hooks in parts.hooks:
        trace = trace or hooks._trace_for_new_session()
    return trace


class _AppCalls(Calls):
    def __init__(self, parts: AppParts, on_write: Callable[[], None]) -> None:
        super().__init__(parts.options)
        self._parts = parts
        self._on_write = on_write

    def trace(self, given: Trace | None) -> Trace | None:
        return trace_for(self._parts, given)

    def once(self, fields: Fields, key: str | None, timeout: Seconds | None) -> Request:
        self._on_write()
        return super().once(fields, key, timeout)


class AppClientBase(ClientBase[S]):
    """Uses the current connections of an app, and shows the guard each write."""

    def __init__(self, parts: AppParts) -> None:
        self._parts = parts
        self._on_write = partial(_on_write, parts)
        self._access = parts.sync if self._blocks else parts.aio
        self._calls = _AppCalls(parts, self._on_write)

    @property
    def _addresses(self) -> str:
        return self._parts.addresses

    @property
    def node(self) -> str:
        return self._access.client.node

    @property
    def _bridge(self) -> Bridge:
        return self._access.client._bridge

    @property
    def _open_core(self) -> Core | None:
        return None  # `close` must leave the connections to the app's workers

    def _enter(self) -> Self:
        return self

    async def _created(self, fields: Fields, key: str | None, timeout: Seconds | None) -> Created:
        if holder := holder_for(key):
            return await create_with_headroom(self, fields, holder, timeout)
        return await super()._created(fields, key, timeout)

    async def _sent(self, fields: Fields, key: str | None, timeout: Seconds | None) -> int:
        if holder := holder_for(key):
            return (await with_headroom(self, fields, holder, key, timeout)).number
        return await super()._sent(fields, key, timeout)

    async def _request_sessions(self, request: Request) -> list[S]:
        self._on_write()
        return await super()._request_sessions(request)

    async def _rest(self, ask: Ask, kind: type[T], timeout: Seconds | None) -> T:
        if ask.method != "GET":
            self._on_write()
        return await super()._rest(ask, kind, timeout)


class AppClient(AppClientBase[Session], Client):
    """The client of a `ritornello.App`."""


set_type_of_answer(Client.new, Created)  # a step cannot return a held session


def _on_write(parts: AppParts) -> None:
    on_client_write()
    check_write(parts)

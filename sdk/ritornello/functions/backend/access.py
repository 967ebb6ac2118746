"""How the code of an app reaches its cluster and its store, with or without an event loop."""

import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

from ritornello.errors import SessionNotFound
from ritornello.functions.backend.large_values import LargeValues
from ritornello.functions.backend.other_runs import linked_of, read_all
from ritornello.functions.backend.stores import Store, stand_in_for
from ritornello.functions.backend.testing import VirtualTimeTest, in_test, warn_unless_local
from ritornello.functions.log import handled_session
from ritornello.functions.values.secrets import Secrets
from ritornello.functions.values.stored_errors import Errors
from ritornello.limits import Options
from ritornello.sessions.client import Client, ClientBase
from ritornello.transport.core import Token
from ritornello.transport.frames import Linked
from ritornello.transport.nodes import node_urls


@dataclass(eq=False, repr=False)  # a repr would show the token
class AppBackend:
    """The cluster and the store of an app."""

    urls: str | Iterable[str] | None
    token: Token
    tls: ssl.SSLContext | None
    options: Options
    store: Store | None
    secrets: Secrets
    has_guard: bool = True
    is_sealed: bool = False  # the default for its functions
    errors: Errors = "place"  # the default for its handlers and functions

    def __post_init__(self) -> None:
        self.test_environment: VirtualTimeTest | None = None  # set while a test runs the app
        # Whether a test is running, and the app still uses the cluster of the program's settings.
        self.is_real_in_test: Callable[[], bool] = bool
        # Gets the work, and the call to use instead. Raises if a rollback would not undo the work.
        self.refuse_in_transaction: Callable[[str, str], None] = lambda _work, _instead: None
        self.outbox_hint: Callable[[], str] = str  # ends the error for a key without a run
        self.aio = Access(self, is_async=True)
        self.sync = Access(self, is_async=False)
        self._stand_ins: dict[bool, Client] = {}

    def join(
        self, urls: tuple[str, ...], token: Token, tls: ssl.SSLContext | None
    ) -> tuple[str, ...]:
        """Set the cluster, unless the app names one. Returns the app's URLs."""
        if self.urls is None:
            self.urls = urls
            self.token = self.token or token
            self.tls = self.tls or tls
        return node_urls(self.urls)

    def new_client(self) -> Client:
        return Client(self.urls, token=self.token, tls=self.tls, options=self.options)

    @cached_property
    def _own_clients(self) -> dict[bool, Client]:
        client = self.new_client()
        clients = {True: client, False: Client._beside(client, blocks=True)}
        # Two threads can get here. A replaced client would close while in use.
        first: dict[bool, Client] = vars(self).setdefault("_own_clients", clients)
        return first

    def client(self, *, is_async: bool) -> Client:
        """The client for one style. It connects and closes by itself."""
        return (self._stand_ins or self._own_clients)[is_async]

    @property
    def addresses(self) -> str:
        """The addresses of the nodes, as a name for the cluster."""
        return self.client(is_async=True)._addresses

    @property
    def now_ms(self) -> int:
        """The wall clock of this machine, or the clock of a test."""
        return (
            round(time.time() * 1000)
            if self.test_environment is None
            else self.test_environment._now_ms
        )

    @property
    def test_clock(self) -> VirtualTimeTest | None:
        """The test whose clock a wait for a run advances. A handler would wait for itself."""
        return self.test_environment if handled_session.get() is None else None

    @contextmanager
    def under_test(
        self, client: ClientBase[Any], test_environment: VirtualTimeTest
    ) -> Iterator[None]:
        """Let a test run the app with another client and store."""
        before = self._stand_ins, self.store, self.test_environment
        self._stand_ins = {True: Client._beside(client), False: Client._beside(client, blocks=True)}
        self.store = stand_in_for(self.store, client._addresses)
        self.test_environment = test_environment
        try:
            yield
        finally:
            self._stand_ins, self.store, self.test_environment = before


class Access:
    """A backend for callers of one style. Without an event loop, all coroutines block."""

    def __init__(self, backend: AppBackend, *, is_async: bool) -> None:
        self.backend = backend
        self.is_async = is_async

    def in_style(self, *, is_async: bool) -> Access:
        return self.backend.aio if is_async else self.backend.sync

    @property
    def client(self) -> Client:
        client = self.backend.client(is_async=self.is_async)
        if in_test.get():
            warn_unless_local(client._addresses)
        return client

    def large_of(self, function: str) -> LargeValues:
        backend = self.backend
        return LargeValues(
            backend.store, backend.secrets, function, self._cluster_id, is_async=self.is_async
        )

    async def _cluster_id(self) -> str:
        """The cluster's random id. Empty if the node does not know it yet."""
        client = self.client
        if not client._core.cluster:
            await client._ask({"op": "name", "themes": []})  # does nothing but connect
        return client._core.cluster


class OtherRun(Protocol):
    """A run that a function has started, or waits for. It may be in any cluster."""

    id: str
    _access: Access

    async def _read_in(self, state: Linked, *, is_value: bool = False) -> object:
        """Return a run's value, or its result as `Raw` JSON. Or else raise its error."""


async def state_of(runs: Sequence[OtherRun], value: str = "") -> list[Linked]:
    """Read the state of runs as `link` does, in any cluster."""
    targets = [(run._access.client, run.id) for run in runs]
    if not value:
        views = await read_all(targets)
    else:
        views = []
        for client, id in targets:
            try:
                views.append((await client._ask({"op": "get", "id": id, "value": value})).session)
            except SessionNotFound:
                views.append(None)
    return [linked_of(id, view) for (_, id), view in zip(targets, views, strict=True)]

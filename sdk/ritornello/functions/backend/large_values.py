"""Values that are too large for the cluster. They are in a store, and runs have their hashes.

A *reference* takes the place of such a value: `ritornello:large:sha256:9f86…`. It is not JSON, so
no other value looks like one. The value of a run of `ship` is the file `ship/9f86…`.

A sealed value is sealed first, and then stored, so that its hash says nothing about it.

A clean-up cannot know whether a worker is just recording a value. So it does not delete unused
values at once, but moves them to `ship/unused/`, where readers also look. A later clean-up deletes
them if they are still unused.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from ritornello.errors import LargeValueMissing, SessionNotFound
from ritornello.functions.backend.other_runs import read_all
from ritornello.functions.backend.store_writers import functions_in, leave_marker
from ritornello.functions.backend.stores import Store
from ritornello.functions.values.sealing import Seal
from ritornello.functions.values.secrets import Kind, Secrets
from ritornello.models import SessionView
from ritornello.runs.records import Call
from ritornello.runs.values import LARGE, is_sealed, reference_in
from ritornello.sessions.client import Client

LARGE_BYTES = 1_000_000  # a little less than the limit of a chunk, which also has other fields
ADVICE = "name a store for large values, with App(large_values=...)"
_HASH = re.compile("[0-9a-f]{64}")
_REFERENCE = re.compile(f"{LARGE}({_HASH.pattern})".encode())
_AT_ONCE = 32  # runs to read at a time

T = TypeVar("T")


class Cleaned(NamedTuple):
    """The result of `App.clean_large_values`, as counts of values."""

    used: int
    unused: int  # a later cleanup deletes them
    deleted: int


class LargeValues:
    def __init__(
        self,
        store: Store | None,
        secrets: Secrets,
        function: str,
        cluster_id: Callable[[], Awaitable[str]],
        *,
        is_async: bool,
    ) -> None:
        self._store = store
        self.has_store = store is not None
        self._secrets = secrets
        self._function = function
        self._cluster_id = cluster_id
        self._is_async = is_async  # whether the caller has an event loop

    async def _blocking(self, call: Callable[[], T]) -> T:
        return await asyncio.to_thread(call) if self._is_async else call()

    def new_seal(self) -> Seal:
        """The seal with the app's first secret. Raises `SecretMissing`."""
        return Seal(self._secrets.first(self._function), self._function)

    async def put(self, data: bytes, kind: Kind, seal: Seal | None) -> str:
        """Store a value, and return its reference. The app must have a store."""
        if seal is not None:
            data = seal.value(kind, data).encode()
        assert self._store is not None  # noqa: S101 - narrows the type
        if cluster := await self._cluster_id():
            await self._blocking(partial(leave_marker, self._store, cluster, self._function))

        digest = await self._blocking(lambda: sha256(data).hexdigest())
        # Write the file even if it exists: a clean-up may be about to delete that copy.
        await self._blocking(partial(self._store.put, f"{self._function}/{digest}", data))
        return LARGE + digest

    async def fitted(self, data: bytes, kind: Kind, seal: Seal | None) -> bytes:
        """Return a result or message as the cluster gets it. A large one goes to the store."""
        if seal is not None:
            data = seal.value(kind, data).encode()
        if len(data) <= LARGE_BYTES or not self.has_store:
            return data
        return (await self.put(data, kind, None)).encode()

    async def chunk_of(self, call: Call, seal: Seal | None) -> bytes:
        """Encode a call as the first chunk of a run. Large arguments go to the store."""
        chunk = msgspec.json.encode(call if seal is None else seal.call(call))
        if len(chunk) <= LARGE_BYTES or not self.has_store:
            return chunk
        # Leave out the hooks' context, so that a repeated start stores the same value.
        whole = msgspec.json.encode(call.with_context({}))
        call = replace(call, args=await self.put(whole, "call", seal), kwargs={})
        return msgspec.json.encode(call if seal is None else seal.call(call))

    async def with_arguments(self, call: Call) -> Call:
        """Return the call with its real arguments in place of a reference to them."""
        while isinstance(call.args, str):  # a sealed call may refer to a large one
            whole = msgspec.json.decode(await self.get(call.args, "call"), type=Call)
            call = replace(call, args=whole.args, kwargs=whole.kwargs)
        return call

    async def plain(self, data: bytes, kind: Kind) -> bytes:
        """Undo `fitted`. Raises the same errors as `get`."""
        reference = reference_in(data)
        return data if reference is None else await self.get(reference, kind)

    async def get(self, reference: str, kind: Kind) -> bytes:
        """Read a large or sealed value. Raises `RitornelloError`, and errors of the store."""
        if is_sealed(reference):
            return self._secrets.open(self._function, kind, reference)
        return await self.plain(await self.stored(reference.removeprefix(LARGE)), kind)

    async def stored(self, digest: str) -> bytes:
        """Read a large value without opening it. Raises the same errors as `get`."""
        if self._store is None or not _HASH.fullmatch(digest):
            raise LargeValueMissing(
                f"a run of {self._function} has a large value, but this app has no store: name "
                "the same one everywhere, with App(large_values=...)"
            )
        return await self._blocking(partial(self._get, self._store, digest))

    def _get(self, store: Store, digest: str) -> bytes:
        name = f"{self._function}/{digest}"
        why = "is missing. Do all workers and programs have the same store?"
        # A clean-up may move the value meanwhile, in either direction.
        for path in (name, f"{self._function}/unused/{digest}", name):
            data = store.get(path)
            if data is not None:
                if sha256(data).hexdigest() == digest:
                    return data
                why = "is damaged: its content does not have this hash"
        raise LargeValueMissing(f"the large value {name} in {store} {why}")

    async def clean(self, client: Client, keep_s: float) -> Cleaned:
        """Set unused values aside. Delete a value after it has been aside for `keep_s`."""
        store = self._store
        if store is None:
            raise ValueError("the app has no store: name one with App(large_values=...)")
        folder = self._function
        aside = f"{self._function}/unused"
        fresh, old = await self._blocking(lambda: (_values(store, folder), _values(store, aside)))
        if not fresh and not old:
            return Cleaned(0, 0, 0)

        until_s = time.time() - keep_s
        cluster = await self._cluster_id()
        writers = await self._blocking(partial(functions_in, store, folder, cluster))
        used = await self._used(client, writers)
        expired = {digest for digest in old.keys() - used if old[digest] <= until_s}

        def change() -> None:
            for digest in expired:
                store.delete(f"{aside}/{digest}")
            for digest in old.keys() & used:
                store.move(f"{aside}/{digest}", f"{folder}/{digest}")
            for digest in fresh.keys() - used:
                store.move(f"{folder}/{digest}", f"{aside}/{digest}")

        await self._blocking(change)
        left = fresh.keys() | (old.keys() - expired)
        return Cleaned(len(left & used), len(left - used), len(expired - left))

    async def _used(self, client: Client, writers: set[str]) -> set[str]:
        """Read all runs and results that may use the folder, and return the hashes in them."""
        used: set[str] = set()
        # `Ship` may have values in the folder of `ship` from before there were markers.
        themes = {self._function, *(theme.theme_name for theme in await client.themes())}
        namesakes = {name for name in themes if name.casefold() == self._function.casefold()}
        for name in writers | namesakes:
            async for view in each_session(client, name):
                used |= hashes_in([*view.chunks, *view.starts])
                used |= hashes_in(message.data for message in view.messages)
        return used


def _values(store: Store, folder: str) -> dict[str, float]:
    return {name: time_s for name, time_s in store.files(folder) if _HASH.fullmatch(name)}


def hashes_in(parts: Iterable[bytes]) -> set[str]:
    """The hashes of the large values that these parts refer to."""
    return {digest.decode() for data in parts for digest in _REFERENCE.findall(data)}


async def each_session(client: Client, theme: str | int) -> AsyncIterator[SessionView]:
    """Read the sessions of a theme with their data, even if they change their phase."""
    listed = [
        (view.id, None if view.phase == "done" else view.key) async for view in client.list(theme)
    ]
    for start in range(0, len(listed), _AT_ONCE):
        page = listed[start : start + _AT_ONCE]
        views = await read_all([(client, id) for id, _ in page])
        for (_, key), view in zip(page, views, strict=True):
            if view is not None:
                yield view
            # A run that has just ended may have passed its messages to the next run with its key.
            if key is not None and (view is None or view.key is None):
                with suppress(SessionNotFound):
                    yield await client.get((theme, key))

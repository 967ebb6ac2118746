"""Sends the progress of a job to the cluster: its published values, and its live output."""

import threading
from collections import deque
from concurrent.futures import Future
from typing import Any

import msgspec

from ritornello.errors import BadRequest, ClientClosed, LimitExceeded, RitornelloError
from ritornello.functions.log import HandledBatch, handled_session, log
from ritornello.sessions.bridge import Bridge
from ritornello.sessions.session_base import HeldSession
from ritornello.transport.frames import Message
from ritornello.transport.requests import Request
from ritornello.values.encoding import write_plain
from ritornello.verdicts import Park

CHUNK_BYTES = 64 * 1024
_DEPTH_MAX = 64
_REQUEST_BYTES = 256 * 1024
_REQUEST_CHUNKS = 1024
_WAITING_BYTES = 4 << 20  # if more output waits, the oldest chunks are dropped
_OVERHEAD_BYTES = 100  # added to the size of each waiting chunk
_TIMEOUT_S = 2.0

_making = threading.Lock()


def session_of_handler(call: str) -> HeldSession | None:
    """The session of the calling handler, if there is one. Raises RuntimeError in a batch."""
    handled = handled_session.get()
    if handled is None:
        return None
    if isinstance(handled, HandledBatch) or handled[-1] is None:
        raise RuntimeError(
            f"{call} does not work in a batch handler, which has several jobs: return a list with "
            "a result for each"
        )
    return handled[-1]


async def publish_in(session: HeldSession, bridge: Bridge, name: str, data: bytes) -> None:
    """Set a value of a session. `bridge` is async or blocking, like the caller."""
    fields = {"op": "publish", "id": session.id, "epoch": session.epoch, "name": name, "data": data}
    session._has_published = True
    try:
        await bridge.ask(Request(fields, session._deadline_s(None)))
    except (BadRequest, LimitExceeded) as error:
        is_too_large = isinstance(error, LimitExceeded) or error.code == "too_large"
        if is_too_large and not error.retryable:  # another attempt would not help
            raise Park(f"the value {name} cannot be published: {error.detail}") from error
        raise


def emit_from(session: HeldSession, chunk: tuple[Any, int]) -> None:
    """Send a result of `chunk_of`, without waiting."""
    with _making:  # a job may emit from several threads
        emitter = session._output or Emitter(session)
        session._output = emitter
    emitter.emit(chunk)


def chunk_of(value: Any) -> tuple[Any, int]:  # noqa: ANN401 - any value
    """Copy a value as plain JSON values, and return their size. Raises TypeError and ValueError."""
    json = write_plain(value, "the chunk")
    if len(json) > CHUNK_BYTES:
        raise ValueError(
            f"the chunk has {len(json):,} bytes, and the limit is {CHUNK_BYTES:,}: emit it in parts"
        )
    plain = msgspec.json.decode(json)
    if not _fits(plain, _DEPTH_MAX):  # the server would refuse all chunks of its request
        raise ValueError(f"a chunk can have {_DEPTH_MAX} levels, and integers of 64 bits")
    return plain, len(json)


def _fits(value: object, depth: int) -> bool:
    if isinstance(value, list | dict):
        inside = value.values() if isinstance(value, dict) else value
        return depth > 0 and all(_fits(child, depth - 1) for child in inside)
    return not isinstance(value, int) or -(2**63) <= value < 2**64


class Emitter:
    """The output of one activation. Any thread can use it.

    One request is in flight at a time, and the next one has all chunks that came meanwhile. Chunks
    that cannot be sent keep their numbers, so readers learn that they are missing.
    """

    def __init__(self, session: HeldSession) -> None:
        self._session = session
        self._lock = threading.RLock()
        self._waiting: deque[tuple[Any, int]] = deque()
        self._size_bytes = 0
        self._number = 0  # the number of the first waiting chunk
        self._is_sending = False
        self._is_closed = False
        self._has_more = True  # whether the last request has announced more output
        self._has_warned = False
        self._flushed: Future[None] = Future()

    def emit(self, chunk: tuple[Any, int]) -> None:
        """Send a result of `chunk_of`."""
        with self._lock:
            if self._is_closed:
                return
            self._waiting.append(chunk)
            self._size_bytes += chunk[1] + _OVERHEAD_BYTES
            while self._size_bytes > _WAITING_BYTES:
                self._take()
            if not self._is_sending:
                self._send()

    async def close(self) -> None:
        """Send the remaining chunks, and mark the end of this activation's output."""
        with self._lock:
            self._is_closed = True
            if not self._number and not self._waiting:
                return
            self._flushed.set_running_or_notify_cancel()  # so that it cannot be cancelled
            if not self._is_sending:
                self._send()
        await self._session._bridge.wait(self._flushed)

    def _take(self) -> Any:  # noqa: ANN401 - any JSON
        value, size_bytes = self._waiting.popleft()
        self._size_bytes -= size_bytes + _OVERHEAD_BYTES
        self._number += 1
        return value

    def _send(self) -> None:
        session = self._session
        number = self._number
        chunks: list[Any] = []
        free_bytes = _REQUEST_BYTES
        while self._waiting and self._waiting[0][1] <= free_bytes and len(chunks) < _REQUEST_CHUNKS:
            free_bytes -= self._waiting[0][1]
            chunks.append(self._take())

        has_more = not self._is_closed or bool(self._waiting)
        self._has_more = has_more
        fields = {"op": "emit", "id": session.id, "epoch": session.epoch, "number": number}
        core = session._bridge.core
        request = Request(
            {**fields, "output": chunks, "more": has_more},
            core.now_s() + _TIMEOUT_S,
            self._on_answer,
        )

        self._is_sending = True
        try:
            core.ask(request, session._core_held.consumer)
        except ClientClosed as error:
            self._on_answer(error)

    def _on_answer(self, answer: Message | RitornelloError) -> None:
        with self._lock:
            self._is_sending = False
            if isinstance(answer, BadRequest) and not self._has_warned:
                self._has_warned = True
                log.warning(
                    "cannot send the output of run %s: %s",
                    self._session.id,
                    answer,
                    extra={"code": "output_not_sent"},
                )
            has_failed = isinstance(answer, RitornelloError)
            if self._is_closed and (has_failed or not self._has_more):
                self._flushed.set_result(None)  # output must not delay the run
            elif self._waiting or self._is_closed:
                self._send()

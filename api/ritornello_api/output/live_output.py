"""Takes live output from holders, relays it to the other nodes, and gives it to waiting readers.

All nodes get all output, even without readers. So nodes need no subscriptions, and a reader can
continue at any node. A relay is dropped if it would delay replication.
"""

import asyncio
import re
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import msgspec

from ritornello_api.node.gateway import REMOVED, Gateway
from ritornello_api.output.recent import PLACE_PATTERN, START, OutputPosition, Page, Recent
from ritornello_api.schemas.problems import DRAINING, Refusal, bad_request, of_failure
from ritornello_api.security import Principal
from ritornello_state import Applied, EventKind, Failure, Phase, Result
from ritornello_state.errors import LeaseLost, Overloaded, SessionNotFound
from ritornello_state.limits import KIB
from ritornello_state.operations import Target

CHUNK_BYTES = 64 * KIB
EMIT_BYTES = 256 * KIB
READERS_MAX = 16_384
KEPT_S = 600.0  # how long the output of an ended session is kept
LATE_S = 0.25  # how long after the end of a session its last chunks may arrive from another node
_DEPTH_MAX = 64
_RETRY_AFTER_MS = 1000
_ENDS = frozenset((EventKind.DONE, EventKind.PARKED, EventKind.REMOVED))
_ENDED = {Phase.DONE: "done", Phase.PARKED: "parked"}


class _Relayed(msgspec.Struct, array_like=True):
    session_id: int
    theme: int
    first: OutputPosition
    chunks: list[bytes]
    has_more: bool


_decode = msgspec.msgpack.Decoder(_Relayed).decode


class Followed(NamedTuple):
    """The answer for a reader."""

    session_id: int
    page: Page
    ended: str = ""  # why no more output follows: `done`, `parked` or `removed`


@dataclass(eq=False, slots=True)
class Reader:
    """A request that waits for output."""

    found: Callable[[Reader, Followed | Refusal], object]
    place: OutputPosition
    session_id: int = 0
    is_over: bool = False
    is_ending: bool = False  # the session has ended, and its last chunks may be on their way
    timer: asyncio.TimerHandle | None = None


class LiveOutput:
    """The live output at one node, and its readers."""

    def __init__(self, gateway: Gateway, loop: asyncio.AbstractEventLoop) -> None:
        self._gateway = gateway
        self._loop = loop
        self._recent = Recent()
        self._waiting: dict[int, dict[Reader, None]] = {}  # by session; empty ones are removed
        self._count = 0
        self._ended: deque[tuple[float, int]] = deque()  # when to drop the output of a session
        self._is_stopped = False
        gateway.work_watchers.append(self)
        gateway.relay_watchers.append(self._on_relayed)

    def __len__(self) -> int:
        return self._count

    # Writing

    def emit(
        self, target: Target, first: OutputPosition, values: Sequence[Any], *, has_more: bool
    ) -> None:
        """Take chunks from the holder of a session. Raises `Refusal`."""
        session = self._gateway.outline(target)
        if session is None:
            raise Refusal(of_failure(SessionNotFound()))
        if session.phase is not Phase.ACTIVE or session.epoch != first.epoch:
            raise Refusal(of_failure(LeaseLost(session.session_id, first.epoch, session.epoch)))

        if not _is_json(list(values), _DEPTH_MAX + 1):
            raise bad_request(f"a chunk must be a JSON value with at most {_DEPTH_MAX} levels")
        chunks = [msgspec.json.encode(value) for value in values]
        if max(map(len, chunks), default=0) > CHUNK_BYTES or sum(map(len, chunks)) > EMIT_BYTES:
            raise bad_request(
                f"a chunk can have {CHUNK_BYTES} bytes of JSON, and all chunks of a request "
                f"{EMIT_BYTES}: send smaller ones"
            )

        relayed = _Relayed(session.session_id, session.theme, first, chunks, has_more)
        self._gateway.relay(msgspec.msgpack.encode(relayed))
        self._add(relayed)

    def _on_relayed(self, data: bytes) -> None:
        try:
            relayed = _decode(data)
        except msgspec.DecodeError:
            return  # readers learn that chunks are missing
        self._add(relayed)

    def _add(self, relayed: _Relayed) -> None:
        if self._gateway.is_deleted(relayed.session_id):
            return
        self._recent.add(
            relayed.session_id,
            relayed.theme,
            relayed.first,
            relayed.chunks,
            has_more=relayed.has_more,
        )
        self._look_at(relayed.session_id)

    # Reading

    def follow(
        self,
        principal: Principal,
        target: Target,
        place: OutputPosition | None,
        wait_ms: int,
        found: Callable[[Reader, Followed | Refusal], object],
    ) -> Reader:
        """Read the output after a place, once there is some or `wait_ms` have passed.

        `found` is called once, perhaps before this method returns, but never after `leave`.
        """
        reader = Reader(found, place or START)
        begin = partial(self._begin, reader, principal, target, wait_ms, is_first=place is None)
        if place is not None and isinstance(target, int) and self._gateway.outline(target):
            begin()
        else:  # this node may not know the session yet
            self._gateway.read(begin)
        return reader

    def _begin(
        self,
        reader: Reader,
        principal: Principal,
        target: Target,
        wait_ms: int,
        read: Result = None,
        *,
        is_first: bool,
    ) -> None:
        if reader.is_over:
            return
        try:
            if isinstance(read, Failure):
                raise Refusal(of_failure(read))  # noqa: TRY301 - one way to refuse
            reader.session_id = self._find(principal, target, is_first=is_first)
            self._check_room()
        except Refusal as error:
            self._answer(reader, error)
            return

        self._waiting.setdefault(reader.session_id, {})[reader] = None
        self._count += 1
        reader.timer = self._loop.call_later(wait_ms / 1000, self._time_is_up, reader)
        self._look(reader)

    def _find(self, principal: Principal, target: Target, *, is_first: bool) -> int:
        """Return the id of a session that the principal may follow. Raises `Refusal`."""
        session = self._gateway.outline(target)
        if session is not None:
            principal.require_themes(session.theme)
            return session.session_id
        if isinstance(target, int) and not self._gateway.is_unused_id(target):
            output = self._recent.outputs.get(target)
            if output is not None:
                principal.require_themes(output.theme)
            if output is not None or (not is_first and principal.may_all_themes):
                return target
        raise Refusal(of_failure(SessionNotFound()))

    def _check_room(self) -> None:
        if self._is_stopped:
            raise Refusal(DRAINING)
        if self._count >= READERS_MAX:
            raise Refusal(of_failure(Overloaded(_RETRY_AFTER_MS)))

    def _look_at(self, session_id: int) -> None:
        self._gateway.turns.for_each(self._look, self._waiting.get(session_id, ()))

    def _look(self, reader: Reader) -> None:
        """Answer a reader if there is output for it, or if there will be none."""
        if reader.is_over:
            return
        output = self._recent.outputs.get(reader.session_id)
        page = None if output is None else output.page(reader.place)
        if page is not None:
            self._answer(reader, Followed(reader.session_id, page))
            return

        session = self._gateway.outline(reader.session_id)
        if session is not None and session.phase not in _ENDED:
            return

        # The session has ended. Unless its output is complete, wait a moment for the last chunks,
        # which may still come from another node.
        if session and output and output.end.epoch == session.epoch and not output.is_open:
            self._time_is_up(reader)
        elif not reader.is_ending and reader.timer is not None:
            reader.is_ending = True
            reader.timer.cancel()
            reader.timer = self._loop.call_later(LATE_S, self._time_is_up, reader)

    def _time_is_up(self, reader: Reader) -> None:
        session = self._gateway.outline(reader.session_id)
        ended = REMOVED if session is None else _ENDED.get(session.phase, "")
        output = self._recent.outputs.get(reader.session_id)
        end, is_open = (START, False) if output is None else (output.end, output.is_open)
        may_lack_chunks = is_open or end != reader.place
        missed = None if ended and may_lack_chunks else 0
        self._answer(reader, Followed(reader.session_id, Page([], missed, reader.place), ended))

    def _answer(self, reader: Reader, answer: Followed | Refusal) -> None:
        self.leave(reader)
        reader.found(reader, answer)

    def leave(self, reader: Reader) -> None:
        """Stop waiting; `found` is not called."""
        reader.is_over = True
        if reader.timer is not None:
            reader.timer.cancel()
            reader.timer = None
            others = self._waiting[reader.session_id]
            del others[reader]
            if not others:
                del self._waiting[reader.session_id]
            self._count -= 1

    def stop(self) -> None:
        """Send all readers to another node."""
        self._is_stopped = True
        for readers in list(self._waiting.values()):
            for reader in list(readers):
                self._answer(reader, Refusal(DRAINING))

    # Events of the node

    def on_applied(self, applied: Applied) -> None:
        outputs = self._recent.outputs
        if not outputs and not self._waiting:
            return
        if applied.deleted:
            self._drop_deleted([deletion.session_id for deletion in applied.deleted])

        now_s = self._loop.time()
        for kind, session_id, _, _, _ in applied.raw_events:
            if kind in _ENDS:
                # A parked session can continue, so its output gets no expiry.
                if session_id in outputs and kind is not EventKind.PARKED:
                    self._ended.append((now_s + KEPT_S, session_id))
                if session_id in self._waiting:
                    self._look_at(session_id)

        while self._ended and self._ended[0][0] <= now_s:
            self._recent.drop(self._ended.popleft()[1])

    def _drop_deleted(self, ids: list[int]) -> None:
        for session_id in filter(self._gateway.is_deleted, ids):
            self._recent.drop(session_id)

    def on_installed(self) -> None:
        """Look at all sessions: they may have ended in events before the snapshot."""
        self._drop_deleted([*self._recent.outputs])
        for session_id in list(self._waiting):
            self._look_at(session_id)


def place_in(text: str, name: str) -> OutputPosition:
    """Parse the place in a field of a request. Raises `Refusal`."""
    if not re.fullmatch(PLACE_PATTERN, text):
        raise bad_request(
            f"{name} is {text[:40]!a}; send a position that you received, such as 3.17"
        )
    return OutputPosition(*map(int, text.split(".")))


def _is_json(value: object, depth: int) -> bool:
    """Whether JSON and msgpack can both hold a value, with at most `depth` levels."""
    if isinstance(value, list):
        return depth > 0 and all(_is_json(child, depth - 1) for child in value)
    if isinstance(value, dict):
        return all(type(key) is str for key in value) and _is_json([*value.values()], depth)
    if isinstance(value, int):
        return -(2**63) <= value < 2**64
    return value is None or isinstance(value, str | float)

"""The inputs of `benchmarks.pauses` that give single log entries much work."""

import gc
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import batched
from typing import Any

from benchmarks.programs import SystemFailed
from ritornello_cluster.replica import NEW_TICK_PAGE
from ritornello_state import Failure, Limits, Operation, StateMachine, encode, encode_batch
from ritornello_state import operations as op
from ritornello_state.errors import Overloaded
from ritornello_state.limits import ERASED_MAX, MINUTE_MS, REMOVED_MAX

_THEME = 1
_CONSUMER = b"worker"
_PAGE = 1000  # operations in a batch that prepares an input
_RATE = "max_starts_per_minute_per_group"


class Log:
    """Applies batches to a state machine, and keeps the longest CPU time of the measured ones."""

    def __init__(self, scale: float) -> None:
        self._scale = scale
        self._machine = StateMachine(Limits(tick_page=NEW_TICK_PAGE))
        self._last_s = 0.0
        self.longest_s = 0.0
        self.entry_count = 0  # the measured ones
        self._apply([op.Tick(1)])

    def scaled(self, count: int) -> int:
        return max(round(count * self._scale), 1)

    def prepare(self, operations: Iterable[Operation]) -> list[Any]:
        """Apply operations without measuring them. Returns their results."""
        pages = batched(operations, _PAGE, strict=False)
        return [result for page in pages for result in self._apply(page)]

    def measure(self, operation: Operation) -> Any:  # noqa: ANN401 - any result
        """Measure one entry, and then Ticks for as long as work is due. Returns its result."""
        gc.freeze()  # as a node does after each checkpoint
        result = self._measure_entry(operation)
        while self._machine.is_behind_time:
            self._measure_entry(op.Tick(self._machine.now_ms + 1))
        return result

    def _measure_entry(self, operation: Operation) -> Any:  # noqa: ANN401 - any result
        (result,) = self._apply([operation])
        self.longest_s = max(self.longest_s, self._last_s)
        self.entry_count += 1
        return result

    def _apply(self, operations: Sequence[Operation]) -> Sequence[Any]:
        index = self._machine.applied_index + 1
        batch = encode_batch("node-1", 1, index, 1, list(map(encode, operations)))
        begin_s = time.thread_time()
        applied = self._machine.apply(index, batch)
        self._last_s = time.thread_time() - begin_s

        for result in (applied.failure, *applied.results):
            if isinstance(result, Failure):
                raise SystemFailed(f"an operation failed: {result}")
        return applied.results


def _acquire_all(log: Log) -> list[Any]:
    acquired: list[Any] = []
    while page := log.prepare([op.Acquire((_THEME,), _PAGE, _CONSUMER)])[0]:
        acquired += page
    return acquired


def _create_in_groups(log: Log, group_count: int, sessions_per_group: int) -> None:
    groups = [f"group-{number}" for number in range(log.scaled(group_count))]
    log.prepare(
        op.New(_THEME, repeat_after_ms=0, group=group) for group in groups * sessions_per_group
    )


def _create_with_messages(
    log: Log, session_count: int, message_count: int, start: bytes | None = None
) -> list[Any]:
    """Create active sessions, and send them messages that their holder does not receive."""
    keys = [b"key-%d" % number for number in range(session_count)]
    created = log.prepare(op.New(_THEME, key, consumer=_CONSUMER) for key in keys)
    log.prepare(op.Send((_THEME, key), "m", b"x", start) for key in keys * message_count)
    return created


def _throttle_groups(log: Log) -> None:
    log.prepare([op.SetPolicy(_THEME, ((_RATE, 1),))])
    _create_in_groups(log, 100_000, 2)
    _acquire_all(log)


def expire_parked(log: Log) -> None:
    """1,000 parked sessions with 100 messages each expire."""
    log.prepare([op.SetPolicy(_THEME, (("keep_parked_ms", MINUTE_MS),))])
    created = _create_with_messages(log, log.scaled(1000), 0)
    log.prepare(op.Park(session.session_id, session.epoch) for session in created)
    log.prepare(op.Send(session.session_id, "m", b"x") for session in created * 100)
    log.measure(op.Tick(100_000))


def end_throttling(log: Log) -> None:
    """The rate limits of 100,000 groups end."""
    _throttle_groups(log)
    log.measure(op.Tick(70_000))


def change_rate(log: Log) -> None:
    """The rate of 100,000 groups changes."""
    _throttle_groups(log)
    for rate in (2, 0):
        log.measure(op.SetPolicy(_THEME, ((_RATE, rate),)))


def expire_paces(log: Log) -> None:
    """The paces of 60,000 removed sessions expire."""
    log.prepare([op.SetPolicy(_THEME, ((_RATE, 1),))])
    _create_in_groups(log, 60_000, 1)
    log.prepare(op.Remove(session.session_id, session.epoch) for session in _acquire_all(log))
    log.measure(op.Tick(70_000))


def _turn_on_and_off(log: Log, setting: str) -> None:
    _create_in_groups(log, 50_000, 2)
    for value in (1, 0):
        log.measure(op.SetPolicy(_THEME, ((setting, value),)))


def in_order(log: Log) -> None:
    """`in_order` is turned on and off for 100,000 sessions."""
    _turn_on_and_off(log, "in_order")


def take_turns(log: Log) -> None:
    """`take_turns` is turned on and off for 100,000 sessions."""
    _turn_on_and_off(log, "take_turns")


def remove(log: Log, start: bytes | None = None) -> None:
    """A session with 10,000 unreceived messages is removed."""
    (session,) = _create_with_messages(log, 1, log.scaled(10_000), start)
    log.measure(op.Remove(session.session_id, session.epoch))


def remove_with_start(log: Log) -> None:
    """A session with 10,000 unreceived messages with `start` is removed."""
    remove(log, b"[]")


def remove_many(log: Log) -> None:
    """1,024 sessions with 100 messages each are removed together."""
    created = _create_with_messages(log, log.scaled(REMOVED_MAX), 100)
    while created:
        session_ids = tuple(session.session_id for session in created)
        done = log.measure(op.RemoveMany(session_ids, tuple(session.epoch for session in created)))
        outcomes = zip(created, done.results, strict=True)
        created = [session for session, result in outcomes if isinstance(result, Overloaded)]


def erase(log: Log) -> None:
    """1,000 sessions with 100 messages each are erased together."""
    created = _create_with_messages(log, log.scaled(ERASED_MAX), 100)
    session_ids = tuple(session.session_id for session in created)
    while left_count := log.measure(op.Erase(session_ids, MINUTE_MS)):
        session_ids = session_ids[-left_count:]


# Each docstring is the input's title in the report.
ENTRIES: tuple[Callable[[Log], None], ...] = (
    expire_parked,
    end_throttling,
    change_rate,
    expire_paces,
    in_order,
    take_turns,
    remove,
    remove_with_start,
    remove_many,
    erase,
)

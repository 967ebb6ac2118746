"""Finds active sessions whose lease has expired, without checking all sessions.

A calendar has entries in buckets of time. An entry is a single session, or a *group*: all sessions
of a consumer with the same lease duration. So a heartbeat that renews 100,000 sessions writes one
number. Renewing a lease does not move its entry. When the bucket is due, the calendar checks the
entry and moves it to the bucket of its current deadline. So each entry is checked once per lease
duration, regardless of the number of renewals.

The calendar is not part of the replicated state. The calendar only proposes sessions to the reaper.
When the reaper's Store is applied, `Session.deadline_ms` decides whether the lease has expired.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.records import Consumer, Session

BUCKET_MS: Final = 128

Entry = int | tuple[bytes, int]  # a session id, or (consumer_id, lease_ms) for a group


class LeaseCalendar:
    """An index of active sessions by the time of their next lease check."""

    def __init__(
        self,
        session: Callable[[int], Session | None],
        consumer: Callable[[bytes], Consumer | None],
    ) -> None:
        self._session = session
        self._consumer = consumer
        self._buckets: dict[int, dict[Entry, None]] = {}  # by number; no bucket is empty
        self._numbers = OrderedInts()
        self._overdue: dict[Entry, None] = {}  # expired when last checked

    def enter(self, session: Session) -> None:
        """Add a session that became active or has a new consumer."""
        consumer = session.consumer
        if consumer is not None:
            consumer.population += 1
            lease_ms = session.lease_ms
            group = consumer.groups.get(lease_ms)
            if group is None:
                group = {}
                consumer.groups[lease_ms] = group
                entry = (consumer.consumer_id, lease_ms)
                consumer.buckets[lease_ms] = self._schedule(entry, consumer.seen_ms + lease_ms)
            group[session.session_id] = None

            # If the group was postponed, its next check may be too late for this session.
            is_in_time = consumer.buckets[lease_ms] <= _bucket_of(consumer.seen_ms + lease_ms)
            if not session.progress_ms and session.touched_ms <= consumer.seen_ms and is_in_time:
                return

        session.lease_bucket = self._schedule(session.session_id, session.deadline_ms)

    def leave(self, session: Session) -> None:
        """Remove a session. Call this before the session's lease or consumer changes."""
        session_id = session.session_id
        consumer = session.consumer
        if consumer is not None:
            consumer.population -= 1
            del consumer.groups[session.lease_ms][session_id]
        if session.lease_bucket:
            self._unschedule(session_id, session.lease_bucket)
            session.lease_bucket = 0

    def forget(self, consumer: Consumer) -> None:
        """Remove a consumer that holds no sessions."""
        for lease_ms, number in consumer.buckets.items():
            self._unschedule((consumer.consumer_id, lease_ms), number)
        consumer.groups.clear()
        consumer.buckets.clear()

    def next_check_ms(self) -> int | None:
        """The time of the next check: 0 if entries are overdue, None if there are no entries."""
        if self._overdue:
            return 0
        number = self._numbers.first()
        return None if number is None else number * BUCKET_MS

    def is_due(self, now_ms: int) -> bool:
        """Whether `sweep` has entries to check."""
        number = self._numbers.first()
        return number is not None and number * BUCKET_MS <= now_ms

    def sweep(self, now_ms: int, count: int) -> None:
        """Check up to `count` entries whose bucket is due."""
        while count > 0:
            number = self._numbers.first()
            if number is None or number * BUCKET_MS > now_ms:
                return
            bucket = self._buckets[number]
            for entry in list(islice(bucket, count)):
                self._unschedule(entry, number)
                count -= 1
                self._reschedule(entry, now_ms)

    def stale(self, now_ms: int, count: int) -> list[tuple[int, int]]:
        """Find up to `count` sessions with an expired lease, as (id, epoch).

        The next call finds the same sessions again, unless they were renewed or removed.
        """
        self.sweep(now_ms, count)
        # Epochs by session id; a session may be found twice, by its own entry and by its group.
        epochs: dict[int, int] = {}
        while self._overdue and count > 0 and not epochs:
            self._collect(now_ms, count, epochs)
        return list(epochs.items())

    def _collect(self, now_ms: int, count: int, epochs: dict[int, int]) -> None:
        """Check `count` overdue entries: add stale sessions to `epochs`, reschedule the others."""
        for entry in list(islice(self._overdue, count)):
            deadline_ms = self._deadline_ms(entry)
            if deadline_ms is None or deadline_ms > now_ms:
                del self._overdue[entry]
                self._reschedule(entry, now_ms)
                continue

            missing = count - len(epochs)
            count_before = len(epochs)
            for session in islice(self._stale_of(entry, now_ms), missing):
                epochs[session.session_id] = session.epoch
            if len(epochs) >= count:
                break

            if len(epochs) == count_before and not isinstance(entry, int):
                # Postpone the group. Each of its sessions has its own entry, so none is missed.
                del self._overdue[entry]
                self._move(entry, now_ms + entry[1])

    def _stale_of(self, entry: Entry, now_ms: int) -> Iterator[Session]:
        """Iterate over the stale sessions of an overdue entry.

        If one session of an expired group was renewed alone, that session gets its own entry.
        """
        if isinstance(entry, int):
            session = self._session(entry)
            if session is not None:
                yield session
            return

        consumer_id, lease_ms = entry
        consumer = self._consumer(consumer_id)
        if consumer is None:
            return

        for session_id in consumer.groups.get(lease_ms, ()):
            session = self._session(session_id)
            if session is None or session.lease_bucket:
                continue
            deadline_ms = session.deadline_ms
            if deadline_ms <= now_ms:
                yield session
            else:
                session.lease_bucket = self._schedule(session_id, deadline_ms)

    def _reschedule(self, entry: Entry, now_ms: int) -> None:
        """Move an entry to the bucket of its current deadline, or to the overdue entries.

        Drops the entry if its session or group no longer exists.
        """
        deadline_ms = self._deadline_ms(entry)
        if deadline_ms is None:
            return
        if deadline_ms <= now_ms:
            self._overdue[entry] = None
        else:
            self._move(entry, deadline_ms)

    def _move(self, entry: Entry, deadline_ms: int) -> None:
        number = self._schedule(entry, deadline_ms)
        if isinstance(entry, int):
            session = self._session(entry)
            if session is not None:
                session.lease_bucket = number
        else:
            consumer_id, lease_ms = entry
            consumer = self._consumer(consumer_id)
            if consumer is not None:
                consumer.buckets[lease_ms] = number

    def _deadline_ms(self, entry: Entry) -> int | None:
        """When the lease of an entry expires, or None if its session or group no longer exists."""
        if isinstance(entry, int):
            session = self._session(entry)
            return None if session is None else session.deadline_ms

        consumer_id, lease_ms = entry
        consumer = self._consumer(consumer_id)
        if consumer is None or lease_ms not in consumer.groups:
            return None
        if not consumer.groups[lease_ms]:
            del consumer.groups[lease_ms], consumer.buckets[lease_ms]
            return None
        return consumer.seen_ms + lease_ms

    def _schedule(self, entry: Entry, deadline_ms: int) -> int:
        number = _bucket_of(deadline_ms)
        bucket = self._buckets.get(number)
        if bucket is None:
            self._buckets[number] = {entry: None}
            self._numbers.add(number)
        else:
            bucket[entry] = None
        return number

    def _unschedule(self, entry: Entry, number: int) -> None:
        bucket = self._buckets.get(number)
        if bucket is None or entry not in bucket:
            self._overdue.pop(entry, None)
        elif len(bucket) > 1:
            del bucket[entry]
        else:
            del self._buckets[number]
            self._numbers.remove(number)


def _bucket_of(deadline_ms: int) -> int:
    """The number of the first bucket that is due after a deadline."""
    return deadline_ms // BUCKET_MS + 1

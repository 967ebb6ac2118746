"""Limits the number of active sessions in each group of a theme, and pauses and orders groups.

Each group has its own queue of ready sessions. The theme's queue has only the first session of each
group, and only while that group may have one more active session. So the first session in the
theme's queue can always be handed out.

A group is paused while one of its stored sessions says so (`Session.pauses_group`). So the pause
needs no timer: it ends when that session is due.

A group that is ahead of its `Pace` is *throttled*: it offers no session until a Tick ends that.

With the policy `in_order`, the unfinished sessions of each group stand in a *line*, by id. Only the
first one gets into the theme's queue, and only while no session of its group is active. Other
themes have no line.

With the policy `take_turns`, the sessions that the groups offer are in a second queue too. There, a
session counts as due since its group's last `Turn`. This queue decides whenever the first session
in the theme's queue has a group. So the theme's queue still tells how long sessions have waited. A
pointer that goes round the groups would need no records, but new groups or urgent sessions could
keep it from coming back.

Only turns and paces are stored. The rest is rebuilt from the sessions, their groups and the policy.
After `set_policy`, the queues are incomplete until `reindexing` has visited each group.
"""

from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.containers.sharded_dict import ShardedDict
from ritornello_state.policy import DEFAULT_POLICY, Policy

if TYPE_CHECKING:
    from ritornello_state.records import Pace, Turn

HASH_BYTES: Final = 12
_ID_BITS: Final = 64  # the same as `records.ID_BITS`
_ID_MASK: Final = (1 << _ID_BITS) - 1


class _Group:
    """The queue and the number of active sessions of one group."""

    __slots__ = ("active", "pauses", "queue", "queued", "rank")

    def __init__(self) -> None:
        self.active = 0
        self.pauses = 0  # number of sessions that pause the group
        self.queue = OrderedInts()  # ready sessions, encoded as in `Theme.ready`
        self.queued: int | None = None  # the item of `queue` that is also in the theme's queue
        self.rank: int | None = None  # the same session in `GroupQueues.ranks`


class GroupQueues:
    """The groups of a theme that are paused, or have ready or active sessions."""

    __slots__ = ("_policy", "_ready", "by_name", "line", "paces", "places", "ranks", "turns")

    def __init__(self, ready: OrderedInts) -> None:
        """`ready` is the theme's queue."""
        self._ready = ready
        self._policy = DEFAULT_POLICY
        self.by_name: ShardedDict[str, _Group] = ShardedDict()

        self.line: OrderedInts | None = None  # the group's name as a number << 64 | id
        # The ready sessions' places by id; empty without a line.
        self.places: ShardedDict[int, int] = ShardedDict()
        # Only with `take_turns`: priority << 192 | time << 128 | last turn's number << 64 | id
        self.ranks: OrderedInts | None = None
        # The last turn of each group. It is dropped at the end of the batch that forgets the group.
        self.turns: ShardedDict[str, Turn] = ShardedDict()
        # By the hash of the group's name, also of groups without sessions.
        self.paces: ShardedDict[bytes, Pace] = ShardedDict()

    def add(self, name: str, place: int) -> None:
        """Move a ready session from the theme's queue to its group's queue."""
        group = self._open(name)
        self._ready.remove(place)
        group.queue.add(place)
        if self.line is not None:
            self.places.put(place & _ID_MASK, place)
        self._update_queue(name, group)

    def remove(self, name: str, place: int) -> None:
        """Move a ready session from its group's queue back to the theme's queue."""
        group = self._open(name)
        group.queue.remove(place)
        if self.line is not None:
            self.places.pop(place & _ID_MASK)
        self._update_queue(name, group)
        self._ready.add(place)

    def count(self, name: str, by: int) -> None:
        """Add `by` to a group's number of active sessions."""
        group = self._open(name)
        group.active += by
        self._update_queue(name, group)

    def pause(self, name: str, by: int) -> None:
        """Add `by` to the number of sessions that pause a group."""
        group = self._open(name)
        group.pauses += by
        self._update_queue(name, group)

    def set_policy(self, policy: Policy) -> None:
        """Use these settings for each group from its next update on."""
        if policy.in_order != self._policy.in_order:
            self.line = OrderedInts() if policy.in_order else None
            self.places = ShardedDict()
        if policy.take_turns != self._policy.take_turns:
            self.ranks = OrderedInts() if policy.take_turns else None
        self._policy = policy

    def update(self, name: str) -> None:
        """Decide again which session a group offers."""
        group = self.by_name.get(name)
        if group is not None:
            self._update_queue(name, group)

    def fill_line(self, name: str, session_id: int, ready_place: int | None) -> None:
        """Add an unfinished session that may be older than the line."""
        if ready_place is not None:
            self.places.put(session_id, ready_place)
        if self.line is not None:
            self.line.discard(_number(name) | session_id)
        self.enter_line(name, session_id)

    def set_turn(self, name: str, turn: Turn | None) -> None:
        """Set the last turn of a group, or forget it."""
        if turn is None:
            self.turns.pop(name)
        else:
            self.turns.put(name, turn)
        self._update_queue(name, self._open(name))

    def enter_line(self, name: str, session_id: int) -> None:
        """Add an unfinished session to the line, if there is one."""
        if self.line is not None:
            self.line.add(_number(name) | session_id)
            self._update_queue(name, self._open(name))

    def leave_line(self, name: str, session_id: int) -> None:
        """Remove a session from the line, if there is one."""
        if self.line is not None:
            self.line.discard(_number(name) | session_id)
            self._update_queue(name, self._open(name))

    def is_behind(self, name: str, session_id: int) -> bool:
        """Whether an unfinished session waits for an earlier one of its group."""
        return bool(name) and self.line is not None and _first(self.line, name) != session_id

    def active(self, name: str) -> int:
        group = self.by_name.get(name)
        return 0 if group is None else group.active

    def is_paused(self, name: str) -> bool:
        group = self.by_name.get(name)
        return group is not None and group.pauses > 0

    def pace(self, name: str) -> Pace | None:
        """The pace of a group. One from before a change of the rate does not count."""
        pace = self.paces.get(hash_of(name)) if self.paces.size else None
        if pace is None or pace.per_minute != self._policy.max_starts_per_minute_per_group:
            return None
        return pace

    def throttled_until_ms(self, name: str) -> int:
        """When a group's pace allows its next start; 0: now."""
        pace = self.pace(name)
        return 0 if pace is None else pace.throttled_until_ms

    def queues(self) -> Iterable[OrderedInts]:
        return [group.queue for group in self.by_name.values()]

    def _open(self, name: str) -> _Group:
        group = self.by_name.get(name)
        if group is None:
            group = _Group()
            self.by_name.put(name, group)
        return group

    def _update_queue(self, name: str, group: _Group) -> None:
        """Put the group's first session into the theme's queue if the limit allows it.

        Forgets the group if it is empty.
        """
        first = group.queue.first()
        if first is not None and self.line is not None:
            # With `in_order`, only the group's oldest session may start, and only if it is ready.
            first = None if group.active else self.places.get(_first(self.line, name))
        if group.pauses or 0 < self._policy.max_active_per_group <= group.active:
            first = None
        pace = self.pace(name) if self.paces.size else None
        if pace is not None and pace.throttled_until_ms:
            pace.name = name  # so that the Tick that ends the wait finds the group
            first = None

        if first != group.queued:
            if group.queued is not None:
                self._ready.remove(group.queued)
            if first is not None:
                self._ready.add(first)
            group.queued = first

        if self.ranks is not None:
            if group.rank is not None:
                self.ranks.discard(group.rank)  # it may be from an earlier `ranks`
            group.rank = None if first is None else _rank(first, self.turns.get(name))
            if group.rank is not None:
                self.ranks.add(group.rank)

        if not group.active and not group.pauses and not len(group.queue):
            self.by_name.pop(name)


@lru_cache(1024)  # one delivery needs it several times
def hash_of(name: str) -> bytes:
    """What a pace stores instead of its group's name, which an erasure must not leave behind."""
    return blake2b(name.encode(), digest_size=HASH_BYTES).digest()


def _rank(place: int, turn: Turn | None) -> int:
    """The item of `GroupQueues.ranks` for an item of the theme's queue."""
    priority = place >> 2 * _ID_BITS
    due_ms = place >> _ID_BITS & _ID_MASK
    # Turns between two Ticks have the same time, so their numbers order them.
    since_ms, number = (due_ms, 0) if turn is None else (max(due_ms, turn.at_ms), turn.number)
    return ((priority << _ID_BITS | since_ms) << _ID_BITS | number) << _ID_BITS | place & _ID_MASK


def _number(name: str) -> int:
    """The lowest item that a group can have in a line.

    The name gets a prefix byte, so that its leading zero bytes are not lost in the number.
    """
    return int.from_bytes(b"\x01" + name.encode(), "big") << _ID_BITS


def _first(line: OrderedInts, name: str) -> int:
    """The id of a group's first session in a line; 0 if it has none."""
    number = _number(name)
    entry = line.first_from(number)
    return 0 if entry is None or entry - number > _ID_MASK else entry - number

"""Limits the number of active sessions in each group of a theme, and pauses groups.

Each group has its own queue of ready sessions. The theme's queue has only the first session of each
group, and only while that group may have one more active session. So the first session in the
theme's queue can always be handed out, and a changed limit costs one check for each group with
active sessions.

A group is paused while one of its stored sessions says so (`Session.pauses_group`). So the pause
needs no timer: it ends when that session is due.

Nothing here is stored. Groups are rebuilt from the sessions, their group names and the policy.
"""

from collections.abc import Iterable

from ritornello_state.ordered import OrderedInts
from ritornello_state.shards import Shards


class _Group:
    """The queue and the number of active sessions of one group."""

    __slots__ = ("active", "pauses", "queue", "queued")

    def __init__(self) -> None:
        self.active = 0
        self.pauses = 0  # number of sessions that pause the group
        self.queue = OrderedInts()  # ready sessions, encoded as in `Theme.ready`
        self.queued: int | None = None  # the item of `queue` that is also in the theme's queue


class Groups:
    """The groups of a theme that are paused, or have ready or active sessions."""

    __slots__ = ("_active", "_bound", "_ready", "by_name")

    def __init__(self, ready: OrderedInts, bound: int) -> None:
        """`ready` is the theme's queue. `bound` is the limit for each group; 0: no limit."""
        self._ready = ready
        self._bound = bound
        self.by_name: Shards[str, _Group] = Shards()
        self._active: dict[str, _Group] = {}  # groups with active sessions

    def add(self, name: str, place: int) -> None:
        """Move a ready session from the theme's queue to its group's queue."""
        group = self._open(name)
        self._ready.remove(place)
        group.queue.add(place)
        self._update_queue(name, group)

    def remove(self, name: str, place: int) -> None:
        """Move a ready session from its group's queue back to the theme's queue."""
        group = self._open(name)
        group.queue.remove(place)
        self._update_queue(name, group)
        self._ready.add(place)

    def count(self, name: str, by: int) -> None:
        """Add `by` to a group's number of active sessions."""
        group = self._open(name)
        group.active += by
        if group.active:
            self._active[name] = group
        else:
            del self._active[name]
        self._update_queue(name, group)

    def pause(self, name: str, by: int) -> None:
        """Add `by` to the number of sessions that pause a group."""
        group = self._open(name)
        group.pauses += by
        self._update_queue(name, group)

    def set_limit(self, bound: int) -> None:
        """Change the limit for the active sessions of each group."""
        self._bound = bound
        for name, group in self._active.items():
            self._update_queue(name, group)

    def active(self, name: str) -> int:
        """The number of active sessions in a group."""
        group = self.by_name.get(name)
        return 0 if group is None else group.active

    def is_paused(self, name: str) -> bool:
        """Whether a session pauses this group."""
        group = self.by_name.get(name)
        return group is not None and group.pauses > 0

    def queues(self) -> Iterable[OrderedInts]:
        """The queues of all groups."""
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
        if group.pauses or 0 < self._bound <= group.active:
            first = None
        if first != group.queued:
            if group.queued is not None:
                self._ready.remove(group.queued)
            if first is not None:
                self._ready.add(first)
            group.queued = first
        if not group.active and not group.pauses and not len(group.queue):
            self.by_name.pop(name)

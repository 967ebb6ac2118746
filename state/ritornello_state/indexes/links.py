"""An index of the links from parents to the sessions that they wait for, their *children*.

A link keeps the child's result, and can ask for a message when the child ends. It is dropped with
its child. No limit refuses the message, because a child's end must fail neither the child nor its
parent. A result that stays only for links is never due, so it costs no time.

A parent can have 100,000 links, which all stop counting when it ends or its data is replaced. That
must take constant time. So the links of a parent belong to a *generation*, and its `Parent` record
names the generation that counts. Once that record is gone, Ticks drop the links page by page.

A generation is the parent's revision when the first of its links was made. Replace raises the
revision, so no generation comes back.
"""

import re
from typing import Final

from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.containers.sharded_dict import ShardedDict
from ritornello_state.records import ID_BITS, ID_MASK, Parent, SessionLink

# The occasions on which a parent gets a notice. `ON_VALUE` includes `ON_END`. Checkpoints store
# these numbers.
NO_NOTICE: Final = 0
ON_END: Final = 1
ON_VALUE: Final = 2

# The key that a run generates for a child: the run's id, a checksum, and perhaps a number.
GENERATED_KEY: Final = re.compile(rb"([0-9a-f]{1,16})-[0-9a-f]{20}(?:-[0-9]+)?")


class Links:
    """All links, and the records of their parents."""

    def __init__(self) -> None:
        # The links by child id, then by parent id. No inner dict is empty.
        self.by_child: ShardedDict[int, dict[int, SessionLink]] = ShardedDict()
        self.parents: ShardedDict[int, Parent] = ShardedDict()
        self.ordered = OrderedInts()  # parent_id << 128 | generation << 64 | child's id
        # parent_id << 64 | generation, for each generation whose links no longer count. The set can
        # have outdated entries too, so it may differ between nodes.
        self._ended = OrderedInts()
        self.is_behind = False  # whether the last Tick has left links that do not count

    def get(self, child_id: int, parent_id: int) -> SessionLink | None:
        """The link between two sessions, whether it counts or not."""
        links = self.by_child.get(child_id)
        return None if links is None else links.get(parent_id)

    def counts(self, link: SessionLink) -> bool:
        """Whether a link is valid: its parent has not ended or replaced its data since."""
        parent = self.parents.get(link.parent_id)
        return parent is not None and parent.generation == link.generation

    def of(self, child_id: int) -> list[SessionLink]:
        """The links of a child, ordered by parent."""
        links = self.by_child.get(child_id)
        return [] if links is None else [links[parent_id] for parent_id in sorted(links)]

    def children_of(self, parent_id: int) -> list[int]:
        """The ids of the sessions to which a parent has valid links."""
        parent = self.parents.get(parent_id)
        if parent is None:
            return []
        generation = parent_id << ID_BITS | parent.generation
        ids = []
        place = self.ordered.first_from(generation << ID_BITS)
        while place is not None and place >> ID_BITS == generation:
            ids.append(place & ID_MASK)
            place = self.ordered.first_from(place + 1)
        return ids

    def holds(self, child_id: int) -> bool:
        """Whether a parent needs the result of this session."""
        links = self.by_child.get(child_id)
        return links is not None and any(self.counts(link) for link in links.values())

    def holds_key(self, child_id: int, key: bytes | None) -> bool:
        """Whether a parent has generated this key, and its link to the child counts."""
        match = None if key is None else GENERATED_KEY.fullmatch(key)
        link = None if match is None else self.get(child_id, int(match[1], 16))
        return link is not None and self.counts(link)

    def add(self, link: SessionLink) -> None:
        """Add a link. The two sessions must not be linked yet."""
        links = self.by_child.get(link.session_id)
        if links is None:
            self.by_child.put(link.session_id, {link.parent_id: link})
        else:
            links[link.parent_id] = link
        self.ordered.add(_place(link))
        if not self.counts(link):
            self._end(_place(link) >> ID_BITS)

    def remove(self, link: SessionLink) -> None:
        links = self.by_child.get(link.session_id) or {}
        del links[link.parent_id]
        if not links:
            self.by_child.pop(link.session_id)
        self.ordered.remove(_place(link))

    def remove_parent(self, parent: Parent) -> None:
        """Remove a parent's record, which makes all its links invalid."""
        self.parents.pop(parent.session_id)
        generation = parent.session_id << ID_BITS | parent.generation
        if self._first_of(generation) is not None:
            self._end(generation)

    @property
    def may_have_ended(self) -> bool:
        """Whether `first_ended` may find a link."""
        return len(self._ended) > 0

    def first_ended(self) -> SessionLink | None:
        """The first link that does not count, by parent, generation and child."""
        while (generation := self._ended.first()) is not None:
            link = self._first_of(generation)
            if link is not None and not self.counts(link):  # a rollback can make a link count again
                return link
            self._ended.remove(generation)
        return None

    def _first_of(self, generation: int) -> SessionLink | None:
        place = self.ordered.first_from(generation << ID_BITS)
        if place is None or place >> ID_BITS != generation:
            return None
        return self.get(place & ID_MASK, generation >> ID_BITS)

    def _end(self, generation: int) -> None:
        if self._ended.first_from(generation) != generation:
            self._ended.add(generation)


def _place(link: SessionLink) -> int:
    return (link.parent_id << ID_BITS | link.generation) << ID_BITS | link.session_id

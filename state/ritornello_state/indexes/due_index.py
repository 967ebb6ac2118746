"""The index of the sessions that are not due yet. A result is due when it expires."""

from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.indexes.timetable import Timetable


class DueIndex:
    """Places (`due_ms << 64 | id`) in two indexes, which are read as one.

    Results expire in about the order of their ids, so most are appended to their timetable. Open
    sessions can be due in any order. A timetable would take several times as long to load these.
    """

    __slots__ = ("open", "results")

    def __init__(self) -> None:
        self.open = OrderedInts()
        self.results = Timetable()

    @property
    def parts(self) -> list[object]:
        return [*self.open.parts, *self.results.parts]

    def first(self) -> int | None:
        """The smallest place, or None."""
        first_open = self.open.first()
        first_result = self.results.first()
        return first_result if first_open is None else _lower(first_open, first_result)

    def pop_until(self, bound: int, count: int) -> list[int]:
        """Remove and return up to `count` of the smallest places that are at most `bound`."""
        popped: list[int] = []
        while len(popped) < count:
            first = self.first()
            if first is None or first > bound:
                break

            # Each index gives the places that come before the first place of the other.
            open_bound = _lower(bound, self.results.first())
            popped += self.open.pop_until(open_bound, count - len(popped))
            results_bound = _lower(bound, self.open.first())
            popped += self.results.pop_until(results_bound, count - len(popped))
        return popped


def _lower(place: int, other: int | None) -> int:
    return place if other is None else min(place, other)

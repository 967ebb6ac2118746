"""The paces of all groups, by the time at which a Tick must look at them."""

from typing import Final

from ritornello_state.containers.group_queues import HASH_BYTES
from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.records import Pace

_HASH_BITS: Final = 8 * HASH_BYTES
_THEME_BITS: Final = 32
_TIME_SHIFT: Final = _THEME_BITS + _HASH_BITS


class PaceTimers:
    """Paces by their `wake_ms`, which must not change while they are here."""

    def __init__(self) -> None:
        self.places = OrderedInts()  # by time, theme and hash: the same order on all nodes

    @property
    def next_ms(self) -> int | None:
        first = self.places.first()
        return None if first is None else first >> _TIME_SHIFT

    def add(self, pace: Pace) -> None:
        self.places.add(_place(pace))

    def remove(self, pace: Pace) -> None:
        self.places.remove(_place(pace))

    def first_due(self, now_ms: int) -> tuple[int, bytes] | None:
        """The theme and the hash of the first pace, if it is due."""
        first = self.places.first()
        if first is None or first >> _TIME_SHIFT > now_ms:
            return None
        time_and_theme, group_hash = divmod(first, 1 << _HASH_BITS)
        return time_and_theme % (1 << _THEME_BITS), group_hash.to_bytes(HASH_BYTES, "big")


def _place(pace: Pace) -> int:
    time_and_theme = pace.wake_ms << _THEME_BITS | pace.theme_id
    return time_and_theme << _HASH_BITS | int.from_bytes(pace.group_hash, "big")

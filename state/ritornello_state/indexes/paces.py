"""The paces of all groups, by the time at which a Tick must look at them."""

from ritornello_state.containers.ordered_ints import OrderedInts
from ritornello_state.records import Pace


class PaceTimers:
    """Paces by their `wake_ms`, which must not change while they are here."""

    def __init__(self) -> None:
        self.by_time: dict[int, dict[Pace, None]] = {}  # no dict is empty
        self._times_ms = OrderedInts()

    @property
    def next_ms(self) -> int | None:
        return self._times_ms.first()

    def add(self, pace: Pace) -> None:
        wake_ms = pace.wake_ms
        if wake_ms not in self.by_time:
            self.by_time[wake_ms] = {}
            self._times_ms.add(wake_ms)
        self.by_time[wake_ms][pace] = None

    def remove(self, pace: Pace) -> None:
        wake_ms = pace.wake_ms
        del self.by_time[wake_ms][pace]
        if not self.by_time[wake_ms]:
            del self.by_time[wake_ms]
            self._times_ms.remove(wake_ms)

    def due(self, now_ms: int) -> list[Pace]:
        paces: list[Pace] = []
        wake_ms = self._times_ms.first()
        while wake_ms is not None and wake_ms <= now_ms:
            paces += self.by_time[wake_ms]
            wake_ms = self._times_ms.first_from(wake_ms + 1)
        return paces

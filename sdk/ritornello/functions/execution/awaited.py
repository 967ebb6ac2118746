"""The ways in which a function waits for other runs."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from heapq import heappop, heappush
from typing import Any

import msgspec
from msgspec.structs import replace

from ritornello.errors import RunParked, SessionNotFound
from ritornello.functions.backend.access import Access, OtherRun
from ritornello.functions.execution.children import Awaited, Children
from ritornello.functions.values.final import RECORD_BYTES, raised_of
from ritornello.runs.records import Record
from ritornello.transport.frames import Linked

Value = Callable[[], Awaitable[Any]]


class One(Awaited):
    """Waits for the result of a run, or for one of its published values."""

    def __init__(
        self, children: Children, run: OtherRun, until_ms: int | None, value: str = ""
    ) -> None:
        text = f"the value {value} of {run}" if value else str(run)
        super().__init__(children.cluster_of(run._access), text, until_ms)
        self.value = value
        self._run = run
        self._state = None if value else children.ended.pop(run, None)
        if self._state is None:
            self.unasked.append(run)

    def hear(self, run: OtherRun, state: Linked) -> None:  # noqa: ARG002
        self._state = state

    async def arrived(self, children: Children) -> tuple[int, Value] | None:  # noqa: ARG002
        state = self._state
        if state is None:
            return None
        return state.at_ms, partial(self._run._read_in, state, is_value=bool(self.value))

    def late(self, record: Record) -> Record:
        return replace(record, value=msgspec.Raw(b"null")) if self.value else super().late(record)


class Next(Awaited):
    """Waits for each of some runs, in the order of their ends."""

    def __init__(
        self,
        cluster: str | None,
        runs: Collection[OtherRun],
        until_ms: int | None,
        name_of: Callable[[OtherRun], str],
    ) -> None:
        """`runs` are the runs that the function has not got yet. `name_of` names one in records."""
        super().__init__(cluster, "", until_ms)
        self.unasked = [*runs]
        self._runs = runs
        self._name_of = name_of
        self._numbers = {run: number for number, run in enumerate(runs)}
        self._ended: list[tuple[int, int, OtherRun, Linked]] = []  # a heap

    def hear(self, run: OtherRun, state: Linked) -> None:
        heappush(self._ended, (state.at_ms, self._numbers[run], run, state))

    def wanted(self) -> list[OtherRun]:
        return [run for run in super().wanted() if run in self._runs]

    async def arrived(self, children: Children) -> tuple[int, Value] | None:
        while self._ended and self._ended[0][2] not in self._runs:
            heappop(self._ended)
        if not self._ended:
            return None

        time_ms, _, run, state = self._ended[0]
        children.ended[run] = state

        async def name() -> str:
            return self._name_of(run)

        return time_ms, name


class Page(Awaited):
    """Waits until some runs have ended. Its value has as many of their results as fit in a record.

    It watches only the last open run, so the function wakes up a few times, not once for each run.
    """

    def __init__(self, cluster: str | None, runs: Sequence[OtherRun], until_ms: int | None) -> None:
        super().__init__(cluster, f"{runs[-1]}" + " and others" * (len(runs) > 1), until_ms)
        self._runs = runs
        self._states: dict[OtherRun, Linked] = {}
        self._watched: OtherRun | None = None

    def hear(self, run: OtherRun, state: Linked) -> None:
        self._states[run] = state
        self._watched = None

    async def arrived(self, children: Children) -> tuple[int, Value] | None:
        if self._watched is not None:
            return None

        open_runs = [run for run in self._runs if run not in self._states]
        for run, state in zip(open_runs, (await children.read(open_runs))[0], strict=True):
            if state.phase == "open":
                self._watched = run
            else:
                self._states[run] = state

        if self._watched is not None:
            self.unasked.append(self._watched)
            return None
        # A removal has no time without a notice. It may follow a cancel, so it counts as just now.
        times_ms = [state.at_ms or children.notice_ms(run) for run, state in self._states.items()]
        return max(times_ms) if all(times_ms) else 0, self._results

    async def _results(self) -> list[Any]:
        """A list with one value for each result, and a `Raised` for each error."""
        results: list[Any] = []
        size_bytes = 0
        for run in self._runs:
            try:
                outcome = [await run._read_in(self._states[run])]
            except (RunParked, SessionNotFound) as error:
                outcome = msgspec.to_builtins(raised_of(error))

            data = msgspec.json.encode(outcome)
            size_bytes += len(data) + 1
            if results and size_bytes > RECORD_BYTES:
                break
            results.append(msgspec.Raw(data))
        return results


def cluster_of_all(children: Children, apps: Iterable[Access]) -> str | None:
    """The cluster of some apps, for a record. None if there are several apps."""
    first, *others = dict.fromkeys(apps)
    return None if others else children.cluster_of(first)

"""Implements `as_completed` and `results`, with and without an event loop."""

import time
from collections import deque
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from itertools import batched
from math import inf
from typing import Any, Generic, TypeVar
from zlib import crc32

import msgspec

from ritornello.common.times import seconds_of
from ritornello.errors import DeadlineExceeded, RitornelloError, RunParked, SessionNotFound
from ritornello.fields import Seconds
from ritornello.functions.backend.access import AppBackend, OtherRun, state_of
from ritornello.functions.backend.other_runs import linked_of
from ritornello.functions.backend.testing import VirtualTimeTest
from ritornello.functions.calling.job import WAIT_S, JobBase, advance_until, until_ms_of
from ritornello.functions.core.journal import Diverged, is_same_cluster
from ritornello.functions.execution.awaited import Next, Page, cluster_of_all
from ritornello.functions.execution.context import Task, current
from ritornello.functions.execution.operations import OF_RUNS, await_runs
from ritornello.functions.execution.unrecorded_children import PAGE
from ritornello.functions.values.arguments import Arguments
from ritornello.functions.values.final import error_of
from ritornello.runs.records import Raised
from ritornello.transport.frames import Linked, Message

R = TypeVar("R", bound=JobBase)

_ASKED_MAX = 512  # maximum number of requests in flight, to leave room for others


class Ends(Generic[R]):
    """Finds the runs that have ended, one after the other."""

    def __init__(self, backend: AppBackend, runs: Iterable[R], timeout: Seconds | None) -> None:
        self._runs = dict.fromkeys(runs)
        self._accesses = [*dict.fromkeys(run._access for run in self._runs)]
        # Ids repeat between clusters.
        self._by_id: dict[str, list[R]] = {}
        for run in self._runs:
            self._by_id.setdefault(run.id, []).append(run)

        self._test_environment = backend.test_clock
        self._end_s = inf
        self._end_ms = None
        if timeout is not None:
            now_ms = backend.now_ms
            timeout_s = seconds_of(timeout, "timeout", now_ms / 1000)
            self._end_s = time.monotonic() + timeout_s
            self._end_ms = now_ms + round(1000 * timeout_s)

        self._unasked = deque(self._runs)  # runs to query, in order
        self._unseen = len(self._runs)  # number of runs that were never queried
        self._asked = 0  # requests in flight
        self._answers: deque[tuple[R, Message | RitornelloError]] = deque()
        self._answered: Future[None] = Future()
        self._ended: deque[tuple[R, Linked | None]] = deque()
        # The result of the run that `next` has returned last, if the wait has read it.
        self.last_result: Linked | None = None
        self._timeout = timeout
        self._awaited: Next | None = None  # used only in a function

    async def next(self) -> R | None:
        """Wait for the next run that ends. None after the last run. Raises `DeadlineExceeded`."""
        if not self._runs:
            return None
        task = current.get()
        if task is not None:
            run = await self._next_in_function(task)
        else:
            if self._test_environment is None:
                await self._wait()
            elif not self._ended:
                await self._wait_in_test(self._test_environment)
            run, self.last_result = self._ended.popleft()

        del self._runs[run]
        self._by_id[run.id].remove(run)
        return run

    async def _next_in_function(self, task: Task) -> R:
        """Wait in a function. The journal has the run's id, and its cluster if necessary."""
        children = task.activation.children

        def name_of(run: OtherRun) -> str:
            is_clear = len(self._by_id[run.id]) == 1
            return run.id if is_clear else f"{run.id}@{children.cluster_of(run._access)}"

        if self._awaited is None:
            cluster = cluster_of_all(children, self._accesses)
            self._awaited = Next(cluster, self._runs, until_ms_of(task, self._timeout), name_of)
        self._awaited.text = f"{len(self._runs):,} run" + "s" * (len(self._runs) > 1)
        name: str = await await_runs(task, "as_completed", Arguments({}), self._awaited)

        id, has_cluster, where = name.partition("@")
        matches = self._by_id.get(id, [])
        if has_cluster:
            matches = [
                run for run in matches if is_same_cluster(where, children.cluster_of(run._access))
            ]
        if len(matches) != 1:
            difference = (
                f"as_completed returned the run {name}, and now {len(matches)} of its runs match"
            )
            task.activation.stop(Diverged(difference))
        return matches[0]

    async def _wait(self) -> None:
        while not self._ended:
            self._answered = Future()
            self._ask()
            if not self._asked:
                raise self._timeout_error()
            if not self._answers:
                await self._accesses[0].client._bridge.wait(self._answered)
            while self._answers:
                self._process_answer(*self._answers.popleft())

    def _ask(self) -> None:
        """Query as many runs as possible; after the timeout, only those that were never queried."""
        while self._unasked and self._asked < _ASKED_MAX:
            left_s = self._end_s - time.monotonic()
            if left_s <= 0 and not self._unseen:
                return
            run = self._unasked.popleft()
            self._unseen = max(self._unseen - 1, 0)
            self._asked += 1
            wait_s = min(max(left_s, 0.0), WAIT_S)
            run._access.client._when_ended(run.id, wait_s, partial(self._queue_answer, run))

    def _queue_answer(self, run: R, answer: Message | RitornelloError) -> None:
        """Queue an answer. Called in the thread of the core that has asked."""
        self._answers.append((run, answer))
        with suppress(InvalidStateError):  # the future is done already, or cancelled
            self._answered.set_result(None)

    def _process_answer(self, run: R, answer: Message | RitornelloError) -> None:
        self._asked -= 1
        if isinstance(answer, SessionNotFound):
            self._ended.append((run, None))
        elif isinstance(answer, RitornelloError):
            raise answer
        elif answer.session is not None and answer.session.phase == "done":
            self._ended.append((run, linked_of(run.id, answer.session)))
        elif answer.session is not None and answer.session.phase == "parked":
            self._ended.append((run, None))
        else:
            self._unasked.append(run)

    async def _wait_in_test(self, test_environment: VirtualTimeTest) -> None:
        """Advance the clock until a run has ended, and queue all runs that have."""

        async def find() -> int | None:
            for page in batched(self._runs, _ASKED_MAX, strict=False):
                for run, state in zip(page, await state_of(page), strict=True):
                    if state.phase != "open":
                        self._ended.append((run, state if state.phase == "done" else None))
            return len(self._ended) or None

        if await advance_until(test_environment, find, self._end_ms) is None:
            raise self._timeout_error()

    def _timeout_error(self) -> DeadlineExceeded:
        return DeadlineExceeded(f"{len(self._runs)} runs did not end before the timeout")


async def results_of(
    backend: AppBackend, runs: Sequence[JobBase], timeout: Seconds | None
) -> list[Any]:
    """Wait until all runs have ended. Returns the result or error of each."""
    task = current.get()
    if task is not None:
        return await _results_in(task, runs, timeout)
    ends = Ends(backend, runs, timeout)
    outcomes = {}
    while (run := await ends.next()) is not None:
        known = ends.last_result
        try:
            result = await (run._read_result() if known is None else run._read_in(known))
            outcomes[run] = run._convert_result(result)
        except (RunParked, SessionNotFound) as error:
            outcomes[run] = error
    return [outcomes[run] for run in runs]


async def _results_in(task: Task, runs: Sequence[JobBase], timeout: Seconds | None) -> list[Any]:
    """Wait in a function. The last page comes first, because its runs tend to end last."""
    activation = task.activation
    until_ms = until_ms_of(task, timeout)
    alarm = None
    outcomes: list[Any] = [None] * len(runs)
    for start in reversed(range(0, len(runs), PAGE)):
        position = start
        end = min(start + PAGE, len(runs))
        while position < end:
            left = runs[position:end]
            cluster = cluster_of_all(activation.children, (run._access for run in left))
            page = Page(cluster, left, until_ms)
            page.alarm = alarm

            checksum = crc32(",".join(run.id for run in left).encode())

            for recorded in await await_runs(
                task,
                "app.results",
                Arguments({"runs": checksum}),
                page,
                list[list[msgspec.Raw] | Raised],
            ):
                # A result is wrapped in a list. Anything else describes an error.
                if isinstance(recorded, list):
                    outcomes[position] = runs[position]._convert_result(recorded[0])
                else:
                    outcomes[position] = error_of(recorded, OF_RUNS)
                position += 1
            alarm = page.alarm
    return outcomes

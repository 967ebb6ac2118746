"""The other runs that an activation has started, or waits for.

The cluster reports the end of such a run with a message, so the waiting run needs no worker. For
runs in another cluster, the activation asks from time to time.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from msgspec.structs import replace

from ritornello.errors import DeadlineExceeded, RunParked, SessionNotFound
from ritornello.functions.backend.access import Access, OtherRun, state_of
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.core.event_scheduler import EventScheduler
from ritornello.functions.core.journal import is_same_cluster
from ritornello.functions.core.waits import Poll, State, Wait
from ritornello.functions.execution.unrecorded_children import PAGE, UnrecordedChildren, link_all
from ritornello.functions.job_definition import JobDefinition
from ritornello.functions.values.final import raised_of
from ritornello.models import SessionMessage
from ritornello.runs.records import ENDED, Alarm, Record
from ritornello.runs.values import is_sealed, reference_in
from ritornello.transport.frames import Linked

WithResult = Callable[[Record, object, int], Awaitable[Record]]


class Awaited(ABC):
    """What a function wants to know about other runs. It may serve several waits, one by one."""

    value = ""  # the name of a published value, if the function waits for one

    def __init__(self, cluster: str | None, text: str, until_ms: int | None) -> None:
        self.cluster = cluster  # None unless all the runs are in one cluster
        self.text = text  # names the runs for people
        self.until_ms = until_ms
        self.alarm: Alarm | None = None  # names the deadline in the journal
        self.unasked: list[OtherRun] = []  # awaited runs, not yet asked to report their end
        self.wait: Wait | None = None

    def wanted(self) -> list[OtherRun]:
        runs, self.unasked = self.unasked, []
        return runs

    @abstractmethod
    def hear(self, run: OtherRun, state: Linked) -> None:
        """Called when a run from `unasked` has ended, or has the value."""

    @abstractmethod
    async def arrived(self, children: Children) -> tuple[int, Callable[[], Awaitable[Any]]] | None:
        """Return the time of the event, and a function that returns its value or raises.

        Returns None if the wait goes on. It may have added runs to `unasked` then.
        """

    def late(self, record: Record) -> Record:
        """The event after the timeout."""
        error = DeadlineExceeded(f"{self.text} did not end before the timeout")
        return replace(record, error=raised_of(error))


class Children:
    """Asks the cluster about other runs, for all waits of an activation together."""

    def __init__(self, run_backend: RunBackend, access: Access, scheduler: EventScheduler) -> None:
        self._run_backend = run_backend
        self._access = access
        self._scheduler = scheduler

        # Runs that the function has started. A run without a definition is not cancelled with it.
        self.started: dict[OtherRun, JobDefinition | None] = {}
        self.unrecorded = UnrecordedChildren(run_backend, access)
        self._passed_on: set[OtherRun] = set()
        self.ended: dict[OtherRun, Linked] = {}  # runs that `as_completed` has just returned
        self.has_heard_sealed = False  # whether a result or value of another run was sealed

        self._watched: dict[str, list[tuple[Awaited, OtherRun]]] = {}  # by the run's id
        notices = (message for message in run_backend.view.messages if message.name == ENDED)
        self._notices = {notice.data.decode(errors="replace"): notice.at_ms for notice in notices}
        self._polled: list[tuple[Awaited, OtherRun]] = []
        self._noticed: dict[Awaited, None] = {}

    def cluster_of(self, access: Access) -> str:
        """The addresses of an app's cluster, or an empty text for the cluster of this run."""
        other_backend = access.backend
        own_backend = self._access.backend
        if other_backend is own_backend:
            return ""
        is_here = is_same_cluster(other_backend.addresses, own_backend.addresses)
        return "" if is_here else other_backend.addresses

    def noticed(self, notice: SessionMessage) -> None:
        """Note that the cluster has reported the end or a value of a run."""
        id = notice.data.decode(errors="replace")
        self._notices[id] = notice.at_ms
        self._ask_again(self._watched.pop(id, ()))

    def notice_ms(self, run: OtherRun) -> int:
        """When the cluster has reported a run; 0 if it has not."""
        return 0 if self.cluster_of(run._access) else self._notices.get(run.id, 0)

    def _ask_again(self, pairs: Iterable[tuple[Awaited, OtherRun]]) -> None:
        for awaited, run in pairs:
            awaited.unasked.append(run)
            self._noticed[awaited] = None

    async def look(self, look: Poll, with_result: WithResult, now_ms: int) -> bool:
        """Tell the scheduler which runs have ended. Returns whether others must be polled."""
        if look.polls:
            self._ask_again(self._polled)
            self._polled = []
        for wait in look.waits:
            wait.work.wait = wait
            self._noticed[wait.work] = None

        while self._noticed:
            noticed, self._noticed = self._noticed, {}
            waiting = [
                awaited
                for awaited in noticed
                if awaited.wait and awaited.wait.state is State.WAITING
            ]
            await self._ask(waiting)
            for awaited in waiting:
                await self._settle(awaited, with_result, now_ms)
        return any(
            awaited.wait and awaited.wait.state is State.WAITING for awaited, _ in self._polled
        )

    async def _ask(self, waiting: list[Awaited]) -> None:
        by_value: dict[str, list[tuple[Awaited, OtherRun]]] = {}
        for awaited in waiting:
            by_value.setdefault(awaited.value, []).extend(
                (awaited, run) for run in awaited.wanted()
            )

        for value, pairs in by_value.items():
            # Watch first: a step may read the cluster's message before this request returns.
            for pair in pairs:
                self._watched.setdefault(pair[1].id, []).append(pair)

            states, polled = await self.read([run for _, run in pairs], notify=True, value=value)
            for pair, state in zip(pairs, states, strict=True):
                awaited, run = pair
                if state.phase != "open" or run in polled:
                    watched = self._watched.get(run.id, [])
                    if pair in watched:
                        watched.remove(pair)

                self.has_heard_sealed |= is_sealed(reference_in(state.data))
                if state.phase in {"removed", "published"} and run not in polled:
                    # The answer has no time for a removal, and for a value only the time of the
                    # newest one. So prefer the time of the cluster's notice.
                    at_ms = self._notices.get(run.id, state.at_ms)
                    awaited.hear(run, replace(state, at_ms=min(at_ms, state.at_ms or at_ms)))
                elif state.phase != "open":
                    awaited.hear(run, state)
                elif run in polled:
                    self._polled.append(pair)

    async def read(
        self, runs: Sequence[OtherRun], *, notify: bool = False, value: str = ""
    ) -> tuple[list[Linked], set[OtherRun]]:
        """Read the state of runs. Also returns those that the cluster will not report."""
        states: dict[OtherRun, Linked] = {}
        local_runs = [run for run in runs if not self.cluster_of(run._access)]
        done = 0
        while done < len(local_runs):
            page = local_runs[done : done + PAGE]
            linked = await self._run_backend.link(
                [run.id for run in page], notify=notify, value=value
            )
            if linked is None:
                break
            states.update(zip(page, linked, strict=False))  # large results cut the answer short
            done += len(linked)

        # Poll the runs of other clusters, and all runs if this cluster refuses `link`.
        polled = [*dict.fromkeys(run for run in runs if run not in states)]
        for start in range(0, len(polled), PAGE):
            page = polled[start : start + PAGE]
            states.update(zip(page, await state_of(page, value), strict=True))
        return [states[run] for run in runs], set(polled)

    async def _settle(self, awaited: Awaited, with_result: WithResult, now_ms: int) -> None:
        wait = awaited.wait
        arrived = await awaited.arrived(self)
        if arrived is None or wait is None:
            if awaited.unasked:
                self._noticed[awaited] = None
            return

        time_ms, value = arrived
        took_ms = max(now_ms - wait.asked_ms, 0)
        try:
            event = await with_result(wait.record, await value(), took_ms)
        except (RunParked, SessionNotFound) as error:
            event = replace(wait.record, error=raised_of(error), took=took_ms)

        awaited.wait = None
        self._scheduler.on_ended(
            wait,
            event,
            min(time_ms or now_ms, max(now_ms, self._run_backend.now_ms)),
        )

    async def cancel(self, to_cancel: list[Wait]) -> None:
        """Cancel the runs that the function has created, and those of steps without a record."""
        by_function: dict[JobDefinition, list[str]] = {}
        for run, definition in self.started.items():
            if definition is not None and run not in self._passed_on:
                self._passed_on.add(run)
                by_function.setdefault(definition, []).append(run.id)

        # A step without a record may have started runs in an earlier attempt. Find them by key.
        for wait in to_cancel:
            starts = getattr(wait.work, "starts", None)
            if starts is None or wait.record.cluster:
                continue

            wait.work.record = wait.record
            step_key = wait.work.key
            definition, keys = starts(step_key)
            targets = [{"theme": definition.theme, "key": key} for key in keys]
            for state, key in zip(await link_all(self._run_backend, targets), keys, strict=False):
                if state.own or (state.id and key.startswith(step_key)):
                    by_function.setdefault(definition, []).append(state.id)

        for definition, ids in by_function.items():
            client = definition.access.in_style(is_async=self._access.is_async).client
            if definition.noun == "run":
                await self._run_backend.cancel_runs(client, ids)
            else:
                await self._run_backend.cancel_jobs(client, ids)
        if not self._scheduler.has_raised_cancelled:
            await self.unrecorded.cancel_forgotten()

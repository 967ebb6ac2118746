"""Implements `as_completed`, with and without an event loop."""

import time
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Generic, TypeVar

from ritornello.client import Client
from ritornello.core.frames import Message
from ritornello.errors import DeadlineExceeded, RitornelloError, SessionNotFound
from ritornello.fields import Seconds
from ritornello.functions.activation import WAIT_S, Activation
from ritornello.functions.asking import current
from ritornello.functions.journal import Diverged, is_same_cluster
from ritornello.functions.rehearsal import Rehearsal
from ritornello.functions.runs import RunBase, advance_until, as_wait
from ritornello.times import seconds_of

R = TypeVar("R", bound=RunBase)

_ASKED_MAX = 512  # maximum number of requests in flight, to leave room for others
_ENDED = frozenset(("done", "parked"))


class Ends(Generic[R]):
    """Finds the runs that have ended, one after the other."""

    def __init__(self, app: Any, runs: Iterable[R], timeout: Seconds | None) -> None:  # noqa: ANN401 - of either front
        self._runs = dict.fromkeys(runs)
        self._apps = [*dict.fromkeys(one.app for one in self._runs)]
        # Ids repeat between clusters.
        self._by_id: dict[str, list[R]] = {}
        for one in self._runs:
            self._by_id.setdefault(one.id, []).append(one)
        self._rehearsal: Rehearsal | None = next(
            (one.rehearsal for one in app.definitions if one.rehearsal is not None), None
        )
        self._end_s, self._end_ms = inf, None
        if timeout is not None:
            now_ms = self._rehearsal.now_ms if self._rehearsal else round(time.time() * 1000)
            timeout_s = seconds_of(timeout, "timeout", now_ms / 1000)
            self._end_s = time.monotonic() + timeout_s
            self._end_ms = now_ms + round(1000 * timeout_s)
        self._unasked: deque[R] | None = None  # runs to query, in order
        self._unseen = len(self._runs)  # number of runs that were never queried
        self._asked = 0  # requests in flight
        self._answers: deque[tuple[R, Message | RitornelloError]] = deque()
        self._answered: Future[None] = Future()
        self._ended: deque[R] = deque()
        self._phases: dict[R, str] = {}  # last known phases of runs that have not ended

    async def next(self) -> R | None:
        """Wait for the next run that ends. None after the last run. Raises `DeadlineExceeded`."""
        if not self._runs:
            return None
        branch = current.get()
        if branch is not None:
            name = await as_wait(self._apps, "as_completed", [*self._by_id], self._next_name)
            found = self._find(branch.activation, name)
        elif self._rehearsal is not None:
            found = await self._next_by(self._rehearsal)
        else:
            found = await self._next(None)
        del self._runs[found]
        left = self._by_id[found.id]
        left.remove(found)
        if not left:
            del self._by_id[found.id]
        return found

    async def _next_name(self, waiter: Activation | None) -> str:
        """Return the next run as a text for the journal: its id, and its cluster if necessary."""
        found = await self._next(waiter)
        if waiter is None or len(self._by_id[found.id]) == 1:
            return found.id
        return f"{found.id}@{waiter.cluster_of(found.app)}"

    def _find(self, waiter: Activation, name: str) -> R:
        """Find the run that `_next_name` has recorded."""
        id, has_cluster, cluster = name.partition("@")
        found = self._by_id.get(id, [])
        if has_cluster:
            found = [one for one in found if is_same_cluster(cluster, waiter.cluster_of(one.app))]
        if len(found) != 1:
            what = f"as_completed returned the run {name}, and now {len(found)} of its runs match"
            waiter.stop(Diverged(what))
        return found[0]

    async def _next(self, waiter: Activation | None) -> R:
        clients: dict[Any, Client] = {one: await one.opened() for one in self._apps}
        while not self._ended:
            self._answered = Future()
            self._ask(clients, WAIT_S if waiter is None else waiter.wait_s)
            if not self._asked:
                raise self._late()
            if not self._answers:
                await clients[self._apps[0]].front.wait(self._answered)
            while self._answers:
                self._process_answer(*self._answers.popleft())
            if waiter is not None and not self._ended:
                phases = {*self._phases.values()}
                is_blocked = "ready" in phases and "active" not in phases and self._end_s == inf
                await waiter.give_way(is_blocked=is_blocked)
        return self._ended.popleft()

    def _ask(self, clients: dict[Any, Client], most_s: float) -> None:
        """Query as many runs as possible; after the timeout, only those that were never queried."""
        if self._unasked is None:
            self._unasked = deque(self._runs)
        while self._unasked and self._asked < _ASKED_MAX:
            left_s = self._end_s - time.monotonic()
            if left_s <= 0 and not self._unseen:
                return
            run = self._unasked.popleft()
            self._unseen = max(self._unseen - 1, 0)
            self._asked += 1
            wait_s = min(max(left_s, 0.0), most_s)
            clients[run.app].when_ended(run.id, wait_s, partial(self._queue_answer, run))

    def _queue_answer(self, run: R, answer: Message | RitornelloError) -> None:
        """Queue an answer. Called in the thread of the core that has asked."""
        self._answers.append((run, answer))
        with suppress(InvalidStateError):  # the future is done already, or cancelled
            self._answered.set_result(None)

    def _process_answer(self, run: R, answer: Message | RitornelloError) -> None:
        self._asked -= 1
        self._phases.pop(run, None)
        if isinstance(answer, SessionNotFound):
            self._ended.append(run)
        elif isinstance(answer, RitornelloError):
            raise answer
        elif answer.session is not None and answer.session.phase in _ENDED:
            self._ended.append(run)
        elif self._unasked is not None:
            self._unasked.append(run)
            if answer.session is not None:
                self._phases[run] = answer.session.phase

    async def _next_by(self, rehearsal: Rehearsal) -> R:
        """Advance the clock of a test until the next run ends."""

        async def find() -> R | None:
            for run in self._runs:
                client = await run.app.opened()
                try:
                    if (await Client.get(client, run.id)).phase in _ENDED:
                        return run
                except SessionNotFound:
                    return run
            return None

        found = await advance_until(rehearsal, find, self._end_ms)
        if found is None:
            raise self._late()
        return found

    def _late(self) -> DeadlineExceeded:
        return DeadlineExceeded(f"{len(self._runs)} runs did not end before the timeout")

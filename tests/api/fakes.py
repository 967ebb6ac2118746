"""A cluster for tests without real time: real state, a fake loop, and commits on request.

cluster = FakeCluster()
node = cluster.node("a")      # a `Gateway` with its own queue
node.submit(...)              # joins the queue
node.commit()                 # applies the queue; all nodes see the changes
node.expire()                 # or the callers time out, and the next commit applies the queue
cluster.loop.advance(1.5)     # moves timers, and the cluster's clock with them
"""

import heapq
import itertools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from ritornello_api.node.affinity import WorkerAffinity
from ritornello_api.node.gateway import Gateway
from ritornello_api.node.turns import Turns
from ritornello_api.operators.error_budget import ErrorBudget
from ritornello_cluster.double_queue import Callback
from ritornello_cluster.failures import TimedOut
from ritornello_state import Failure, Operation, Result, StateMachine, encode, encode_batch
from ritornello_state.operations import Tick


class _Handle:
    def __init__(self) -> None:
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True


class FakeLoop:
    """The timers of an event loop."""

    def __init__(self) -> None:
        self._now_s = 0.0
        self._order = itertools.count()
        self._timers: list[tuple[float, int, _Handle, Callable[..., object], tuple[Any, ...]]] = []

    def time(self) -> float:
        return self._now_s

    def call_later(
        self, delay_s: float, callback: Callable[..., object], *arguments: Any
    ) -> _Handle:
        handle = _Handle()
        when_s = self._now_s + delay_s
        heapq.heappush(self._timers, (when_s, next(self._order), handle, callback, arguments))
        return handle

    def call_soon(self, callback: Callable[..., object], *arguments: Any) -> _Handle:
        return self.call_later(0, callback, *arguments)

    def advance(self, seconds: float) -> None:
        until_s = self._now_s + seconds
        while self._timers and self._timers[0][0] <= until_s:
            when_s, _, handle, callback, arguments = heapq.heappop(self._timers)
            self._now_s = max(self._now_s, when_s)
            if not handle.is_cancelled:
                callback(*arguments)
        self._now_s = until_s

    @property
    def count(self) -> int:
        """Number of pending timers."""
        return sum(not handle.is_cancelled for _, _, handle, _, _ in self._timers)

    @property
    def next_s(self) -> float | None:
        """When the next timer is due."""
        times_s = (when_s for when_s, _, handle, _, _ in self._timers if not handle.is_cancelled)
        return min(times_s, default=None)


class Submitted(NamedTuple):
    encoded: bytes
    callback: Callback
    is_ending: bool
    late: Callback | None


class FakeGateway(Gateway):
    """One node. Submitted operations stay in the node's queue until the test commits them."""

    def __init__(self, cluster: FakeCluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.queue: list[Submitted] = []  # not sent
        # Operations that were sent before their callers timed out.
        # They are committed later, and the callback `late` gets the result.
        self.sent: list[tuple[bytes, Callback | None]] = []
        self.refusal: Failure | None = None  # if set, every operation fails with it
        self.turns = Turns()
        self.turns.end_s = math.inf  # no work waits for a later turn
        self.watchers = []
        self.relay_watchers = []
        self.stays = WorkerAffinity()
        self.work_watchers = []
        self.submitted = 0
        self.submit = self._submit
        self.on_logged = None  # set by `watch_log`

    @property
    def state(self) -> StateMachine:
        return self.cluster.machine

    @property
    def timeout_ms(self) -> int:
        return 5_000

    def request_tick(self) -> None:
        """Do nothing: only the test moves the time."""

    def watch_log(self, call: Callable[[bytes], object] | None) -> None:
        self.on_logged = call

    def _submit(
        self,
        encoded: bytes,
        callback: Callback,
        *,
        timeout_ms: int | None = None,  # noqa: ARG002 - the test calls `expire`
        weight: int = 1,  # noqa: ARG002 - the queue is unlimited
        is_ending: bool = False,
        late: Callback | None = None,
        behind: tuple[object, ...] = (),  # noqa: ARG002 - all operations are applied in order
        asker: object = None,  # noqa: ARG002
    ) -> None:
        self.submitted += 1
        if self.refusal is not None:
            callback(self.refusal)
        else:
            self.queue.append(Submitted(encoded, callback, is_ending, late))

    def read(self, callback: Callback, *, timeout_ms: int | None = None) -> None:  # noqa: ARG002
        callback(0)

    def consumer(self, name: bytes) -> bytes:
        return self.name.encode() + b"/1/" + name

    def commit(self, *before: Operation) -> None:
        """Apply `before` and then the queue, as one batch."""
        queue, self.queue = self.queue, []
        sent, self.sent = self.sent, []
        own = [encode(one) for one in before]
        encoded = [*own, *(one for one, _ in sent), *(one.encoded for one in queue)]
        late = [callback for _, callback in sent]
        results = self.cluster.apply(
            encoded, [None] * len(own) + late + [one.callback for one in queue]
        )
        assert len(results) == len(encoded)

    def commit_all(self) -> None:
        """Commit until the queue stays empty. Callbacks may submit more operations meanwhile."""
        while self.queue or self.sent:
            self.commit()
            self.cluster.loop.advance(0)

    def expire(self, *, was_sent: bool = True) -> None:
        """Time out all queued operations. Operations that were sent are still applied later."""
        queue, self.queue = self.queue, []
        if was_sent:
            self.sent += [(one.encoded, one.late) for one in queue]
        for one in queue:
            one.callback(TimedOut(was_sent, 10))


class FakeCluster:
    """One state for all nodes: each node has applied everything that any node committed."""

    def __init__(self) -> None:
        self.machine = StateMachine()
        self.loop: Any = FakeLoop()
        self._sequence = itertools.count()
        self._nodes: list[FakeGateway] = []

    def node(self, name: str) -> FakeGateway:
        found = FakeGateway(self, name)
        self._nodes.append(found)
        return found

    def do(self, *operations: Operation) -> list[Any]:
        """Apply operations without a node."""
        return self.apply([encode(one) for one in operations], [None] * len(operations))

    def apply(self, encoded: list[bytes], callbacks: list[Callback | None]) -> list[Any]:
        now_ms = 1_000_000 + int(self.loop.time() * 1000)
        number = next(self._sequence)
        batch = encode_batch("all", 1, number, 1, [encode(Tick(now_ms)), *encoded])
        applied = self.machine.apply(self.machine.applied_index + 1, batch)
        results: list[Result] = list(applied.results)[1:]
        for result, callback in zip(results, callbacks, strict=True):
            if callback is not None:
                callback(result)
        for node in self._nodes:
            node.on_applied(applied)
        return results


def unlimited_budget() -> ErrorBudget:
    return ErrorBudget(
        failures=1_000_000,
        window_s=1e9,
        time=lambda: 0.0,
        is_node_ready=lambda: True,
        on_spent=lambda: None,
    )


class Answers(list[Any]):
    """Records the values that it is called with."""

    def __call__(self, answer: Any) -> None:
        self.append(answer)

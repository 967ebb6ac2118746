"""A double queue whose clock and log a test controls."""

from functools import partial

from ritornello_cluster.double_queue import Batch, DoubleQueue, QueueSettings
from ritornello_state import Applied, Result, StateMachine, encode
from ritornello_state.codec import decode_header
from ritornello_state.operations import New
from tests.simulation.world import VirtualHost, World


class Bench:
    """A queue whose batches a test commits and applies by hand."""

    def __init__(self, settings: QueueSettings | None = None) -> None:
        self.world = World(1)
        self.host = VirtualHost(self.world)
        self.has_leader = True
        self.leading: list[bytes] = []
        self.sent: list[tuple[Batch, int, int]] = []
        self.answers: dict[int, Result] = {}
        self.machine = StateMachine()
        self.index = 1
        self.queue = DoubleQueue("a", 7, self.host, self, settings or QueueSettings())

    def propose(self, batch: Batch, stream: int, position: int) -> bool:
        if self.has_leader:
            self.sent.append((batch, stream, position))
        return self.has_leader

    def is_open(self) -> bool:
        return self.has_leader

    def need_turn(self) -> None:
        self.host.call_soon(self.queue.pump)

    def leading_operations(self) -> list[bytes]:
        taken, self.leading = self.leading, []
        return taken

    def run(self, seconds: float = 0.0) -> None:
        self.world.run(seconds)

    def submit(self, *numbers: int, timeout_s: float = 10.0, is_ending: bool = False) -> None:
        for number in numbers:
            encoded = encode(New(1, b"%d" % number))
            answer = partial(self.answer, number)
            self.queue.submit(encoded, answer, timeout_s, is_ending=is_ending)

    def send(self, *numbers: int) -> None:
        """Submit operations, and end the turn, so that the queue may send them."""
        self.submit(*numbers)
        self.run()

    def expire_after(self, seconds: float, *, is_lagging: bool = False) -> None:
        self.run(seconds)
        self.queue.expire(is_lagging=is_lagging)

    def answer(self, number: int, result: Result) -> None:
        assert number not in self.answers, "answered twice"
        self.answers[number] = result

    def apply(self, batch: Batch) -> Applied:
        self.index += 1
        applied = self.machine.apply(self.index, batch.command)
        self.queue.applied(batch, applied)
        self.queue.pump()
        self.run()
        return applied

    @property
    def sizes(self) -> list[int]:
        return [decode_header(batch.command).operation_count for batch, _, _ in self.sent]

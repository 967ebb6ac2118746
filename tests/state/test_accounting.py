"""Each acknowledged message is covered by a verdict, still waits, or is reported as dropped.

Clients act at random, and the test keeps its own books of what each holder has got.
"""

from collections import Counter
from random import Random
from typing import Any

import pytest

from ritornello_state import Cause, Failure, Operation, Phase, load
from ritornello_state import operations as op
from ritornello_state.levels import LEVEL
from tests.state.driver import Driver, everything
from tests.support.profiles import IS_LONG, SEED

THEME = 7
CHAT = THEME, b"chat"
CALL = b'{"function":"chat"}'
FAILS = op.Remove(0, None)


class Books:
    """The clients of one key. The data of each message is its serial number."""

    def __init__(self, level: int, seed: str, *, is_run: bool) -> None:
        self.random = Random(seed)
        self.is_run = is_run
        self.start = CALL if is_run else b"start"
        self.driver = Driver(level=level)
        self.driver.succeed(op.NameTheme(THEME, "chat"))
        self.driver.succeed(op.SetPolicy(THEME, (("keep_parked_ms", 1),)))
        self.serial = 0
        self.got: dict[int, int] = {}  # what the holder or the run has got: numbers by serial
        self.counts: Counter[str] = Counter()

    def waiting(self) -> dict[int, int]:
        session = self.driver.machine.session(CHAT)
        messages = self.driver.machine.messages(session.session_id) if session else ()
        return {int(message.data): message.number for message in messages}

    def message(self, *, has_start: bool) -> Operation:
        self.serial += 1
        return op.Send(CHAT, "said", b"%d" % self.serial, self.start if has_start else None)

    def do(self, operation: Operation, *, is_verdict: bool = False) -> None:
        """Apply an operation, and account for each message that goes."""
        before = self.waiting()
        applied = self.driver.apply(operation)
        after = self.waiting()
        gone = before.keys() - after.keys()
        if isinstance(applied.results[0], Failure):
            assert (after, applied.losses, applied.removed_runs) == (before, (), ())
            return

        # A run's journal keeps what it has received, however the run ends.
        covered = self.got.keys() if is_verdict or (self.is_run and gone) else set()
        reported = sum(loss.dropped_messages for loss in applied.losses)
        for run in applied.removed_runs:
            reported += len({*run.numbers} - {*self.got.values()})
        self.counts.update(
            sent=len(after.keys() - before.keys()),
            covered=len(gone & covered),
            reported=reported,
            silent=max(len(gone - covered) - reported, 0),
            overreported=max(reported - len(gone - covered), 0),
            repeated=len(after.keys() & covered),
            disordered=[*after] != sorted(after),
        )
        if gone or is_verdict:
            self.got = {}

    def step(self) -> None:
        random = self.random
        session = self.driver.machine.session(CHAT)
        if session is None or session.phase is Phase.DONE:
            self.do(self.message(has_start=True))
        elif random.random() < 0.4:
            self.do(self.message(has_start=random.random() < 0.6))
        elif random.random() < 0.02:
            self.do(op.Erase((session.session_id,), 1))
        elif random.random() < 0.02:
            self.driver.machine = load(everything(self.driver.machine))
        elif session.phase is Phase.ACTIVE:
            self.end_turn(session.epoch)
        elif session.phase is Phase.PARKED:
            expiry = op.Tick(self.driver.machine.now_ms + 1)
            self.do(random.choice((op.Unpark(CHAT), op.Remove(CHAT, None), expiry)))
        else:
            take = op.AcquireSession(CHAT)
            others = op.Txn((take,)), op.WithoutMessages(take), op.Remove(CHAT, None)
            operation = random.choice((take, take, take, take, *others))
            self.do(operation)
            if operation is take:
                self.got = self.waiting()
            elif not self.is_run:
                self.got = {}

    def end_turn(self, epoch: int) -> None:
        random = self.random
        if random.random() < 0.35:
            endings: list[Any] = [op.Park(CHAT, epoch), op.Store(CHAT, epoch, 0, Cause.FAILED)]
            self.do(random.choice([*endings, op.Remove(CHAT, epoch)] if self.is_run else endings))
            return

        verdict = random.choice((op.Remove(CHAT, epoch), op.Finish(CHAT, epoch, b"result", 2)))
        handled = max(self.got.values(), default=-1) + 1
        if self.is_run:
            is_known = self.driver.machine.level >= op.WithoutMessages.since
            verdict = op.Handled(handled, verdict) if is_known else verdict
        elif random.random() < 0.5:
            verdict = op.Handled(handled, random.choice((verdict, op.Store(CHAT, epoch))))
        follower = random.choice((FAILS, self.message(has_start=True)))
        self.do(random.choice((verdict, op.Txn((verdict, follower)))), is_verdict=True)


def play(level: int, steps: int, *, is_run: bool) -> Counter[str]:
    books = Books(level, str(SEED), is_run=is_run)
    for _ in range(steps):
        books.step()
    return +books.counts


@pytest.mark.parametrize(
    "is_run", [pytest.param(False, marks=pytest.mark.slow), True], ids=["sessions", "runs"]
)
def test_each_message_is_covered_waits_or_is_reported(*, is_run: bool) -> None:
    counts = play(LEVEL, 50_000 if IS_LONG else 1000, is_run=is_run)
    assert counts.keys() == {"sent", "covered", "reported"}


@pytest.mark.parametrize("is_run", [False, True], ids=["sessions", "runs"])
def test_the_books_show_the_silent_losses_of_level_12(*, is_run: bool) -> None:
    assert play(12, 300, is_run=is_run)["silent"]

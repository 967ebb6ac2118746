"""No session is forgotten, and time never goes back.

From any reachable state, Ticks and the reaper alone make each stored session ready when it is due,
and each active session ready or parked after its lease has ended. The calendar may find an ended
lease one bucket later.
"""

from functools import partial
from random import Random

from hypothesis import example, given, settings
from hypothesis import strategies as st

from ritornello_state import (
    Cause,
    Failure,
    Operation,
    Phase,
    StateMachine,
    Stored,
    encode,
    encode_batch,
    load,
)
from ritornello_state.errors import StaleTerm
from ritornello_state.indexes.leases import BUCKET_MS
from ritornello_state.limits import TIME_MAX_MS
from ritornello_state.operations import Store, Tick
from ritornello_state.records import CANCEL, HELD_MS
from tests.state.model import ASLEEP, ModelTheme, ModelWindow
from tests.state.model_run import MANY, Batch, Run
from tests.state.model_steps import Writer

ROUNDS = 1000  # far more than the sessions, groups of consumers and receipts of a run


class Caretaker:
    """A leader that only sends Ticks, and stores stale sessions."""

    def __init__(self, run: Run, random: Random) -> None:
        self.run = run
        self.random = random
        # The limit for proposers may be reached, so reuse an existing proposer.
        self.proposer, window = next(
            iter(run.model.windows.items()), ("a", ModelWindow(incarnation=0))
        )
        self.incarnation = window.incarnation + 1
        self.sequence = 0

    def send(self, operation: Operation) -> object:
        """Apply an operation, which must succeed, and return its result."""
        self.sequence += 1
        term = self.run.model.term
        batch = Batch(self.proposer, self.incarnation, self.sequence, term, (operation,))
        applied = self.run.do(batch)
        assert applied is not None
        [result] = applied.results
        assert not isinstance(result, Failure), result
        return result

    def waiting(self) -> dict[int, int]:
        """The time of the next change of each session that is active or asleep."""
        model = self.run.model
        return {
            one.session_id: (
                model.deadline_ms(one) + BUCKET_MS if one.phase is Phase.ACTIVE else one.due_ms
            )
            for one in model.state.sessions.values()
            if model.phase(one) in (Phase.ACTIVE, *ASLEEP) and one.due_ms != HELD_MS
        }

    def advance(self) -> None:
        """Tick at `next_wake_ms`, and store stale sessions, until there is nothing left to do."""
        machine = self.run.machine
        for _ in range(ROUNDS):
            next_wake_ms = machine.next_wake_ms
            assert next_wake_ms is not None, "sessions wait, but there is no next_wake_ms"
            self.send(Tick(next_wake_ms))
            for session_id, epoch in machine.stale(self.random.choice((1, 2, 5, MANY))):
                assert isinstance(self.send(Store(session_id, epoch, cause=Cause.STALE)), Stored)
            if machine.next_wake_ms is None or machine.next_wake_ms > machine.now_ms:
                return
        raise AssertionError("next_wake_ms does not advance")

    def latest_ms(self) -> dict[int, int]:
        """The latest time at which each waiting session must be ready or parked."""
        model = self.run.model
        latest_ms = {one: max(at_ms, model.now_ms) for one, at_ms in self.waiting().items()}
        for session_id in latest_ms:
            session = model.state.sessions[session_id]
            if session.phase is Phase.ACTIVE:
                policy = model.state.themes[session.theme].policy
                latest_ms[session_id] += policy.delay_ms(session_id, model.failures(session))
        return latest_ms


def _is_cancelled(machine: StateMachine, session_id: int) -> bool:
    return any(message.name == CANCEL for message in machine.messages(session_id))


@example(seed=8, steps=7)  # a cancelled job ends with its lease
@settings(max_examples=max(settings().max_examples // 2, 1))
@given(seed=st.integers(0, 2**32), steps=st.integers(0, 300))
def test_every_session_becomes_ready_or_parked_in_time(seed: int, steps: int) -> None:
    run = Run()
    writer = Writer(run, Random(seed))
    for _ in range(steps):
        run.do(writer.step())
    caretaker = Caretaker(run, writer.random)
    latest_ms = caretaker.latest_ms()
    done = {one.session_id for one in run.machine.sessions() if one.phase is Phase.DONE}
    cancelled = set(filter(partial(_is_cancelled, run.machine), latest_ms))
    themes = {one.session_id: one.theme.theme_id for one in run.machine.sessions()}
    for _ in range(ROUNDS):
        waiting = caretaker.waiting()
        if not waiting:
            break
        caretaker.advance()
        now_ms = run.model.now_ms
        for session_id, at_ms in waiting.items():
            session = run.machine.session(session_id)
            if session is None or session.due_ms == HELD_MS:
                expires = run.model.state.themes.get(
                    themes[session_id], ModelTheme()
                ).policy.keep_parked_ms
                assert session_id in done | cancelled or expires
                assert latest_ms[session_id] <= now_ms or session_id not in done
                continue
            if at_ms <= now_ms:
                assert session.phase is not Phase.ACTIVE, "not reaped in time"
            if latest_ms[session_id] <= now_ms:
                assert session.phase in (Phase.READY, Phase.PARKED), "not ready in time"
    if run.model.ended_links():
        caretaker.advance()
    for one in run.model.state.sessions.values():
        is_needed = one.phase is Phase.DONE and run.model.parents(one)
        assert is_needed or run.model.phase(one) in (Phase.READY, Phase.PARKED)


_times = st.integers(0, 10_000) | st.integers(0, TIME_MAX_MS)


@given(batches=st.lists(st.tuples(st.integers(0, 3), st.lists(_times, max_size=3), st.booleans())))
def test_time_never_goes_back(batches: list[tuple[int, list[int], bool]]) -> None:
    """New terms, leaders with wrong clocks, and restarts never move the replicated time back."""
    machine = StateMachine()
    newest_term = now_ms = 0
    for index, (term, times, restarts) in enumerate(batches, 1):
        ticks = [encode(Tick(time_ms)) for time_ms in times]
        results = machine.apply(index, encode_batch("a", 0, index, term, ticks)).results
        for time_ms, result in zip(times, results, strict=True):
            if term < newest_term:
                assert result == StaleTerm(term, newest_term)
            else:
                newest_term, now_ms = term, max(now_ms, time_ms)
                assert result == now_ms
        assert (machine.now_ms, machine.term) == (now_ms, newest_term)
        if restarts:
            capture = machine.capture_everything()
            machine = load(item for piece in capture.pieces() for item in piece)
            assert machine.now_ms == now_ms

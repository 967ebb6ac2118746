"""The state machine agrees with the model on random histories.

To repeat a run, call `play` as in the notes of its failure.
"""

from collections.abc import Sequence

import pytest

from ritornello_state import Cause, OnConflict
from ritornello_state import operations as op
from ritornello_state.operations import (
    Acquire,
    AcquireSession,
    Append,
    Await,
    Finish,
    ForgetProposer,
    Heartbeat,
    Idempotent,
    NameTheme,
    New,
    Operation,
    Release,
    Send,
    SetLimits,
    SetPolicy,
    Store,
    Tick,
    Txn,
)
from ritornello_state.records import CANCEL
from tests.state.model_run import (
    Abandon,
    Batch,
    BeginCapture,
    Compare,
    Coverage,
    FindStale,
    ReadCapture,
    Restart,
    Run,
    Step,
)
from tests.state.model_steps import MANY, play
from tests.suite.tiers import slow_except
from tests.support.profiles import SEED

STEPS_A_RUN = 400
LONG_RUNS = 450  # 180,000 steps


@pytest.mark.slow
def test_runs_reach_every_operation_failure_and_transition() -> None:
    """The seeds are fixed, so the result does not depend on luck."""
    run = Run()
    parks = SetPolicy(1, (("max_attempts", 1),))
    finds = New(1, b"k", on_conflict=OnConflict.RETURN_EXISTING)
    rare_transitions = _batches(
        [parks, New(1), Tick(100_000), Store(1, 1, cause=Cause.STALE)],
        [New(1, b"k"), Await(2, 1, 0), finds, Store(2, None, 0)],
        [Acquire((1,)), Store(2, 2), finds],
        [NameTheme(1, "n"), New(1, data=b'{"function":"n"}'), Send(3, "to a run")],
        [op.Replace(3, 1, b"no call"), Send(3, "to a job")],
        [SetLimits((("state_bytes", 2**20),)), New(2, b"k"), Finish(4, 1, bytes(600_000), 9)],
        [Send((2, b"k"), "said", start=b""), Acquire((2,)), Append(5, 2, bytes(2**20))],
        [SetLimits((("state_bytes", 2**22),)), New(3, data=bytes(2**20))],
        [SetLimits((("state_bytes", 2**20),))],
        *[[Store(6, epoch, 0, reason=str(epoch)), Acquire((3,))] for epoch in range(1, 6)],
    )
    for step in rare_transitions:
        run.do(step)

    coverage = run.coverage
    coverage.add(_cancelled_run())
    coverage.add(_steered_jobs())
    coverage.add(_taken_keys())
    coverage.add(_rare_ends())
    coverage.add(_reused_key())
    coverage.add(_invalid_messages(0))
    coverage.add(_large_inboxes())
    coverage.add(_lasting_paces())
    for number in (1, 4, 5, 9, 13):
        coverage.add(play(f"everything {number}", STEPS_A_RUN))
    assert coverage.missing() == []


@pytest.mark.parametrize("epoch", [1, None])
def test_an_abandoning_with_received_messages_agrees_with_the_model(epoch: int | None) -> None:
    run = Run()
    new = New(1, b"k", repeat_after_ms=None if epoch else 0)
    sends = Send(1, "received"), Send(1, "parked"), Send((1, b"k"), "resent", start=b"next")
    for step in _batches([new, *sends], [op.Received((0,), op.Abandon(1, epoch))]):
        run.do(step)
    assert run.model.state.last_session_id == 3  # the parked message, and the next session


@pytest.mark.parametrize("number", range(4))
def test_parking_a_message_agrees_with_the_model(number: int) -> None:
    _invalid_messages(number)


def _invalid_messages(number: int) -> Coverage:
    """Of three delivered messages and a later one, the holder tries to park this one."""
    run = Run()
    send = Send((1, b"k"), "said", start=b"next")
    parking = op.ParkMessage(1, 1, number, "invalid")
    for step in _batches(
        [send, send, send, Acquire((1,)), Txn((parking,)), op.ParkMessage(1, 2, number)],
        [Idempotent(b"once", 1000, parking), Idempotent(b"once", 1000, parking), Store(1, 1, 0)],
        Restart(0),
        [AcquireSession(1), Await(1, 2, 2), AcquireSession(1), Store(1, 3, 0)],
        [op.WithoutMessages(AcquireSession(1)), op.ParkMessage(1, 4, 1), Send(1, "no start")],
        Restart(0),
        [Store(1, 4, 0), AcquireSession(1), send, op.ParkMessage(1, 5, number + 1)],
        Compare(),
        [AcquireSession(1), op.Cancel(1), op.ParkMessage(1, 6, 0)],
        Restart(0),
    ):
        run.do(step)
    return run.coverage


def _large_inboxes() -> Coverage:
    """An entry ends only some of them. The last has enough messages and starts for two bundles."""
    run = Run()
    ids = range(1, 7)
    sends = [Send(session_id, "unreceived") for session_id in ids for _ in range(9)]
    call = b'{"function":"n"}'
    for step in _batches(
        [*[New(1, consumer=b"c")] * len(ids), *sends, NameTheme(2, "n"), New(2, b"run", call)],
        [Send((2, b"run"), "unreceived", start=call)] * 70,
        [SetLimits((("tick_page", 1), ("session_chunks", 8), ("chunk_bytes", 20)))],
        [Txn((op.Remove(1, 1), op.Remove(2, 1)))],
        [op.Cancel(1), op.Cancel(2), Release(b"c", 2)],
        [op.Park(3, 1), op.Park(4, 1), SetPolicy(1, (("keep_parked_ms", 1),)), Tick(1)],
        [op.Remove(7, 1), Txn((op.Remove(5, 1),))],
        [Txn((op.Remove(5, 1), op.Cancel(6)))],
        [SetLimits((("session_chunks", 9),)), Txn((op.Remove(5, 1), op.Cancel(6, force=1)))],
        *[[Tick(2)]] * 3,
    ):
        run.do(step)
    return run.coverage


def _lasting_paces() -> Coverage:
    """A pace outlives its rate and all sessions of its theme."""
    run = Run()
    rate = "max_starts_per_minute_per_group"
    for step in _batches(
        [SetPolicy(1, ((rate, 60),)), New(1, repeat_after_ms=0, group="g"), Acquire((1,))],
        [op.Remove(1, 1), SetPolicy(1, ((rate, 0),))],
        [Tick(1000)],
    ):
        run.do(step)
    assert run.model.state.themes == {}
    return run.coverage


def _cancelled_run() -> Coverage:
    """A run is cancelled while it is stored, and again while it is held."""
    run = Run()
    cancel = Send(1, CANCEL)
    for step in _batches(
        [NameTheme(1, "n"), New(1, data=b'{"function":"n"}'), Store(1, 1, 300), cancel],
        [Acquire((1,)), cancel, Store(1, 2, 300)],
        [Acquire((1,)), Store(1, 3, 300)],
    ):
        run.do(step)
    return run.coverage


def _rare_ends() -> Coverage:
    """Ends with messages, which few seeds reach."""
    run = Run()
    call = b'{"function":"n"}'
    for step in _batches(
        [NameTheme(1, "n"), NameTheme(1, "other"), New(1, b"run", call)],
        [Send((1, b"run"), "late", start=call), op.Handled(0, op.Remove(1, 1))],
        [New(2), Send(3, "parked"), op.Handled(0, op.Remove(3, 1)), op.Erase((3,), 1000)],
        [AcquireSession(2), Send(2, CANCEL), op.Received((0, 1), Finish(2, 2, b"undone", 1000))],
        [New(2, b"k"), Await(5, 3, 0), Append(5, None, b"waits"), op.Link(5, (2,))],
        [New(2, b"k", on_conflict=OnConflict.BRING_FORWARD), AcquireSession(5)],
        [Send(5, "received"), op.Handled(1, Store(5, 4)), AcquireSession(5)],
        [Send((2, b"k"), "late", start=b"next"), New(3, data=bytes(2**20))],
        [SetLimits((("state_bytes", 2**20),)), Txn((Append(5, 5, b"more"), op.Remove(5, 5)))],
    ):
        run.do(step)
    return run.coverage


def _reused_key() -> Coverage:
    """A transaction ends a session with a late message, and sends to its key again."""
    run = Run()
    again = Txn((op.Remove(1, 1), Send((1, b"k"), "next", start=b"")))
    for step in _batches([New(1, b"k"), Send(1, "late")], [again]):
        run.do(step)
    return run.coverage


def _taken_keys() -> Coverage:
    """A start finds an active job, and a cancelled job. A client changes a waiting job."""
    run = Run()
    finds = New(1, b"k", on_conflict=OnConflict.RETURN_EXISTING)
    for step in _batches(
        [New(1, b"k"), finds, op.Cancel(1), finds],
        [New(1), Await(2, 1, 0), Store(2, None, 300), op.Remove(2, None)],
    ):
        run.do(step)
    return run.coverage


def _steered_jobs() -> Coverage:
    """A job in each phase gets a priority, and is cancelled."""
    run = Run()
    ids = range(1, 10)
    for step in _batches(
        [New(1)] * len(ids),
        [Store(1, 1, 300), Store(2, 1, 0), Await(3, 1, 0), op.Park(4, 1)],
        [op.SetPriority(session_id, 7) for session_id in ids],
        [op.Cancel(session_id) for session_id in ids],
        [op.Cancel(5, force=1), Store(6, 1), op.Park(7, 1), Await(8, 1, 0)],
        [Tick(100_000), Store(9, 1, cause=Cause.STALE)],
        [New(1, b"k"), Finish(10, 1, b"", 1000)],
        [New(1, b"k", on_conflict=OnConflict.BRING_FORWARD), op.Cancel(11, force=1)],
    ):
        run.do(step)
    assert run.model.state.sessions == {}
    return run.coverage


@pytest.mark.parametrize("number", slow_except(range(5), 0))
def test_the_current_rules_agree_with_the_model(number: int) -> None:
    play(f"{SEED}/current {number}", STEPS_A_RUN if number else 100)


@pytest.mark.long
def test_soak(capsys: pytest.CaptureFixture[str]) -> None:
    coverage = Coverage()
    for number in range(LONG_RUNS):
        coverage.add(play(f"{SEED}/current {number}", STEPS_A_RUN))
    with capsys.disabled():
        print(f"\nseed {SEED}: {coverage.report()}")  # noqa: T201 - what a soak is for
    assert sum(coverage.steps.values()) >= 100_000
    assert coverage.missing() == []


# Shortened scripts that reproduce earlier failures.


def _batches(*batches: Sequence[Operation] | Step) -> list[Step]:
    return [
        Batch("a", 0, number, 0, tuple(one), watched=True) if isinstance(one, Sequence) else one
        for number, one in enumerate(batches)
    ]


_TOO_LONG = b"x" * (2**20 + 1)

SCRIPTS: dict[str, list[Step]] = {
    # A key was used again before a Tick dropped its expired receipt.
    # The receipt's old expiry entry remained, and a later Tick counted it.
    # But a node that was loaded in between had no such entry.
    "a receipt in place of an expired one": _batches(
        [SetLimits((("tick_page", 1),))],
        [Idempotent(b"i", 10, New(1)), Idempotent(b"j", 10, New(1))],
        [Tick(10)],
        [Idempotent(b"j", 10, New(1)), Idempotent(b"k", 5, New(1))],
        BeginCapture(0, everything=True, digested=True),
        ReadCapture(0, MANY),
        ReadCapture(0, MANY),
        [Tick(20)],
        Compare(),
    ),
    "a store of the reaper with a revision": _batches(
        [New(1)], [Tick(100_000)], [Store(1, 1, cause=Cause.STALE, if_revision=7)]
    ),
    "stale without heartbeats and without progress": _batches(
        [SetPolicy(1, (("progress_ms", 1),)), New(1, consumer=b"c")], [Tick(100_000)], FindStale()
    ),
    "a refused New creates no theme": _batches(
        [SetLimits((("themes", 1),)), New(1, data=_TOO_LONG), New(2), New(1)]
    ),
    "a checkpoint after a proposer was forgotten": _batches(
        [],
        Batch("b", 0, 0, 0, (ForgetProposer("a"),)),
        BeginCapture(0, everything=False, digested=True),
        ReadCapture(0, MANY),
        ReadCapture(0, MANY),
        Restart(0),
    ),
    "a failed transaction hands out nothing": _batches(
        [SetLimits((("batch_acquired", 1),)), New(1, repeat_after_ms=0)],
        [Txn((Acquire((1,)), Append(MANY, None, b""))), Acquire((1,))],
    ),
    "an Acquire beyond the batch limit creates no consumer": _batches(
        [SetLimits((("consumers", 1),)), *([New(1, repeat_after_ms=0)] * 3)],
        [
            Acquire((1,), 2),
            SetLimits((("batch_acquired", 1),)),
            Acquire((1,), 1, b"c"),
            New(1, consumer=b"d"),
        ],
    ),
    "a Release beyond the batch limit": _batches(
        [SetLimits((("batch_acquired", 1),)), *([New(1, consumer=b"c")] * 2)],
        [Release(b"c", 1), Release(b"c", 1)],
    ),
    "a capture that was read, but abandoned": _batches(
        [New(1, data=b"a")],
        BeginCapture(0, everything=False, digested=False),
        ReadCapture(0, MANY),
        Abandon(0, written=False),
        BeginCapture(0, everything=False, digested=False),
        ReadCapture(0, MANY),
        ReadCapture(0, MANY),
        Restart(0),
    ),
    # The session first has its own lease check, and its consumer's check is postponed. The failed
    # transaction must leave a check that is early enough.
    "a failed transaction of a stale session": _batches(
        [New(1, consumer=b"c")],
        [Tick(29_999), Append(1, 1, b"x")],
        [Tick(30_128)],
        FindStale(),
        [Tick(30_256), Heartbeat(b"c")],
        [Tick(60_384)],
        FindStale(),
        [Txn((Append(1, 1, b"x"), Append(MANY, None, b"")))],
        [Tick(60_484)],
        [Tick(60_584)],
        FindStale(),
    ),
    "a transaction undone while it is captured": _batches(
        [New(1, b"k", b"a", repeat_after_ms=0)],
        BeginCapture(0, everything=False, digested=False),
        [Txn((Append(1, None, b"b"), Append(MANY, None, b"")))],
        ReadCapture(0, 1),
        ReadCapture(0, MANY),
        ReadCapture(0, MANY),
        Restart(0),
    ),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_shortened_scripts_pass(name: str) -> None:
    run = Run()
    for step in SCRIPTS[name]:
        run.do(step)
    run.compare_nodes()

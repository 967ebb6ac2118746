"""The double queue without a cluster: when it sends batches, and how it answers callers."""

from dataclasses import replace
from functools import partial

import pytest

from ritornello_cluster.double_queue import (
    ENVELOPE_BYTES,
    DoubleQueue,
    QueueSettings,
    Waiting,
)
from ritornello_cluster.failures import Stopping, TimedOut, TooLarge
from ritornello_state import Failure, Result, encode
from ritornello_state.codec import decode_operations
from ritornello_state.errors import Overloaded
from ritornello_state.limits import LIMITS
from ritornello_state.operations import Append, Barrier, New
from tests.cluster.queue_bench import Bench


@pytest.fixture
def bench() -> Bench:
    return Bench()


def failure(result: Result) -> Failure:
    assert isinstance(result, Failure)
    return result


def test_a_single_operation_is_sent_at_the_end_of_the_turn(bench: Bench) -> None:
    bench.submit(1)
    assert bench.sent == []
    bench.run()
    assert bench.sizes == [1]


def test_operations_that_arrive_during_a_commit_share_the_next_batch(bench: Bench) -> None:
    bench.send(1)
    bench.send(2, 3, 4)
    assert bench.sizes == [1]
    bench.queue.committed(bench.sent[0][0].command)
    bench.queue.pump()
    assert bench.sizes == [1, 3], "the previous batch is committed, but not applied yet"
    assert bench.answers == {}


def after_a_commit(committed: int, waiting: int) -> Bench:
    bench = Bench()
    bench.send(*range(committed))
    bench.submit(*range(committed, committed + waiting))
    bench.apply(bench.sent[0][0])
    return bench


def test_a_late_operation_joins_the_next_ones_of_a_larger_batch() -> None:
    bench = after_a_commit(3, 1)
    bench.send(4, 5, 6)
    assert bench.sizes == [3, 4]


def test_a_late_operation_waits_for_2_ms_at_most() -> None:
    bench = after_a_commit(3, 1)
    bench.run(0.002)
    assert bench.sizes == [3, 1]


@pytest.mark.parametrize("sizes", [[1, 1], [32, 1]])
def test_other_operations_do_not_linger(sizes: list[int]) -> None:
    assert after_a_commit(*sizes).sizes == sizes


def test_many_waiting_operations_make_several_batches() -> None:
    settings = QueueSettings(pipelined_batches=3, pipeline_from_operations=4, batch_operations=5)
    bench = Bench(settings)
    bench.send(*range(30))
    assert bench.sizes == [5, 5, 5]


def test_callers_get_the_results_of_their_operations(bench: Bench) -> None:
    bench.send(5, 6)
    applied = bench.apply(bench.sent[0][0])
    assert bench.answers == {5: applied.results[0], 6: applied.results[1]}
    bench.queue.applied(bench.sent[0][0], applied)
    assert len(bench.answers) == 2, "a batch that is applied again gives no answers"


def test_batches_are_resent_with_the_same_bytes_in_the_same_order() -> None:
    bench = Bench(QueueSettings(pipeline_from_operations=1, batch_operations=1))
    bench.send(1, 2)
    first = [(batch.sequence, batch.command) for batch, _, _ in bench.sent]
    bench.queue.restart()
    again = bench.sent[2:]
    assert [(batch.sequence, batch.command) for batch, _, _ in again] == first
    assert [(stream, position) for _, stream, position in again] == [(2, 0), (2, 1)]


def test_nothing_overtakes_a_batch_that_could_not_be_sent() -> None:
    bench = Bench(QueueSettings(pipeline_from_operations=1, batch_operations=1))
    bench.has_leader = False
    bench.send(1, 2)
    bench.has_leader = True
    bench.send(3)
    assert [batch.sequence for batch, _, _ in bench.sent] == [0, 1, 2]


def test_a_new_stream_begins_when_the_oldest_declined_batch_is_taken() -> None:
    bench = Bench(QueueSettings(pipeline_from_operations=1, batch_operations=1))
    bench.send(1, 2)
    bench.queue.on_declined(1, 0)
    bench.send(3)
    assert len(bench.sent) == 2, "the declined batch is not resent at once"
    bench.expire_after(0.25)
    bench.queue.expire(is_lagging=False)
    assert [(stream, position) for _, stream, position in bench.sent[2:]] == [(2, 0)]
    bench.queue.on_declined(2, 0)
    bench.expire_after(0.25)
    assert [(stream, position) for _, stream, position in bench.sent[3:]] == [(3, 0)]
    bench.apply(bench.sent[3][0])
    assert [(stream, position) for _, stream, position in bench.sent[4:]] == [(4, 0), (4, 1)]
    bench.queue.on_declined(3, 0)
    bench.send(4)
    assert bench.sent[-1][1:] == (4, 2), "a decline for an earlier stream has no effect"


def test_a_lagging_node_resends_a_declined_batch_once(bench: Bench) -> None:
    bench.send(1)
    bench.queue.on_declined(1, 0)
    for _ in range(30):
        bench.expire_after(0.2, is_lagging=True)
    assert len(bench.sent) == 2, "the first resend may be in the log, though not applied yet"
    bench.queue.on_declined(2, 0)
    bench.expire_after(0.2, is_lagging=True)
    assert len(bench.sent) == 3, "the leader did not take the resent batch"


def test_a_batch_taken_after_a_decline_is_not_resent_soon(bench: Bench) -> None:
    bench.send(1)
    bench.queue.on_declined(1, 0)
    for _ in range(10):
        bench.expire_after(0.25)
    assert len(bench.sent) == 2
    bench.expire_after(3)
    assert len(bench.sent) == 3


def test_a_new_leader_gets_all_declined_batches() -> None:
    bench = Bench(QueueSettings(pipeline_from_operations=1, batch_operations=1))
    bench.send(1, 2)
    bench.queue.on_declined(1, 0)
    bench.queue.restart()
    assert [(stream, position) for _, stream, position in bench.sent[2:]] == [(2, 0), (2, 1)]


def test_a_committed_batch_with_an_unknown_answer_is_resent(bench: Bench) -> None:
    bench.send(1)
    batch = bench.sent[0][0]
    bench.queue.committed(batch.command)
    bench.queue.mark_uncommitted(batch)
    bench.queue.restart()
    assert [one for one, _, _ in bench.sent] == [batch, batch]


def test_a_batch_without_an_answer_is_resent_unless_the_node_lags(bench: Bench) -> None:
    bench.submit(1)
    bench.expire_after(5, is_lagging=True)
    assert len(bench.sent) == 1
    bench.queue.expire(is_lagging=False)
    assert len(bench.sent) == 2


def test_a_timeout_says_whether_the_operation_may_have_been_applied(bench: Bench) -> None:
    bench.submit(1, timeout_s=1.0)
    bench.run()
    bench.submit(2, timeout_s=1.0)
    bench.submit(3, timeout_s=60.0)
    bench.expire_after(2)
    assert failure(bench.answers[1]) == TimedOut(was_sent=True, waited_ms=2000)
    assert failure(bench.answers[2]) == TimedOut(was_sent=False, waited_ms=2000)
    assert failure(bench.answers[1]).outcome == "unknown"
    assert failure(bench.answers[2]).outcome == "not_applied"
    bench.apply(bench.sent[0][0])
    assert bench.sizes[-1] == 1, "an operation that timed out is not sent"
    bench.apply(bench.sent[-1][0])
    assert 3 in bench.answers


def test_a_late_result_is_reported_after_an_unknown_outcome(bench: Bench) -> None:
    late: list[Result] = []
    bench.queue.submit(encode(New(1)), late.append, 1.0, late=late.append)
    bench.run()
    bench.queue.submit(encode(New(1)), late.append, 1.0, late=late.append)
    bench.expire_after(2)
    assert {failure(one).outcome.value for one in late} == {"unknown", "not_applied"}
    bench.expire_after(100)
    assert len(late) == 2
    bench.apply(bench.sent[0][0])
    assert len(late) == 3
    assert not isinstance(late[2], Failure)


def test_a_full_intake_takes_only_operations_that_end_sessions() -> None:
    bench = Bench(QueueSettings(intake_operations=2, ending_reserve=2))
    bench.has_leader = False
    bench.submit(1, 2, 3)
    assert failure(bench.answers[3]) == Overloaded(200)
    bench.submit(4, 5, is_ending=True)
    assert 4 not in bench.answers
    bench.submit(6, is_ending=True)
    assert failure(bench.answers[6]).code == "overloaded"


def test_the_bytes_of_the_intake_are_limited() -> None:
    bench = Bench(QueueSettings(intake_bytes=1000))
    answers: list[Result] = []
    bench.queue.submit(bytes(999), answers.append, 1.0)
    bench.queue.submit(bytes(2), answers.append, 1.0)
    assert [failure(one).code for one in answers] == ["overloaded"]
    bench.queue.submit(bytes(5 << 20), answers.append, 1.0)
    assert isinstance(answers[1], TooLarge)


def test_the_weight_of_a_batch_is_limited() -> None:
    bench = Bench(QueueSettings(batch_operations=10, pipeline_from_operations=2))
    for _ in range(4):
        bench.queue.submit(encode(Barrier()), lambda _: None, 1.0, weight=6)
    bench.run()
    assert bench.sizes == [1, 1, 1]


def test_a_window_of_one_batch_allows_one_at_a_time(bench: Bench) -> None:
    bench.queue.limits = replace(LIMITS, window_batches=1)
    bench.send(1)
    bench.send(2)
    assert bench.sizes == [1]
    bench.apply(bench.sent[0][0])
    assert bench.sizes == [1, 1]


def test_the_nodes_own_operations_come_first(bench: Bench) -> None:
    bench.leading = [encode(Barrier())]
    bench.send(1)
    (batch, _, _) = bench.sent[0]
    assert [one[0] for one in decode_operations(batch.command)] == [Barrier.code, New.code]
    bench.apply(batch)
    assert 1 in bench.answers


def test_waiting_operations_share_a_batch_with_the_nodes_own(bench: Bench) -> None:
    for number in range(5):  # the node submits an operation of its own in each round
        bench.leading = [encode(Barrier())]
        bench.queue.flush()
        bench.send(number)
    assert bench.sizes == [1, 2, 2, 2, 2]


def operation_that_fills_a_batch() -> bytes:
    """An operation that leaves no room in its batch for the node's own operations."""
    most_bytes = LIMITS.batch_bytes - ENVELOPE_BYTES
    around_bytes = len(encode(New(1, None, bytes(1 << 20)))) - (1 << 20)
    large = encode(New(1, None, bytes(most_bytes - around_bytes)))
    assert len(large) == most_bytes
    return large


def test_the_nodes_own_operations_never_starve_a_large_one(bench: Bench) -> None:
    large = operation_that_fills_a_batch()
    bench.send(1)
    bench.queue.submit(large, partial(bench.answer, 2), 10.0)
    for number in range(3):
        bench.leading = [encode(Barrier())]  # the node has a new operation for each batch
        bench.apply(bench.sent[number][0])
    assert 2 in bench.answers


def test_an_expired_large_operation_does_not_delay_the_next_one(bench: Bench) -> None:
    large = operation_that_fills_a_batch()
    bench.send(1)
    bench.queue.submit(large, lambda _: None, 1.0)
    bench.leading = [encode(Barrier())]
    bench.apply(bench.sent[0][0])
    bench.expire_after(2, is_lagging=True)
    bench.apply(bench.sent[1][0])
    bench.leading = [encode(Barrier())]
    bench.send(2)
    assert bench.sizes == [1, 1, 2]


def test_the_nodes_own_operations_are_sent_while_a_large_one_waits(bench: Bench) -> None:
    large = operation_that_fills_a_batch()
    bench.send(1)
    bench.queue.submit(large, lambda _: None, 9.0)
    bench.leading = [encode(Barrier())]
    bench.queue.flush()
    bench.leading = [encode(Barrier())]
    bench.queue.flush()
    assert not bench.leading
    assert bench.sizes == [1, 1, 1, 1]


def test_reads_share_a_barrier_while_it_waits(bench: Bench) -> None:
    bench.send(1)
    read: list[Result] = []
    for _ in range(3):
        bench.queue.read(read.append, 5.0)
    bench.apply(bench.sent[0][0])
    assert bench.sizes == [1, 1]
    bench.queue.read(read.append, 5.0)
    bench.apply(bench.sent[1][0])
    assert len(read) == 3, "the last read came after the barrier was sent"
    assert bench.sizes == [1, 1, 1]
    bench.apply(bench.sent[2][0])
    assert len(read) == 4


def test_the_number_of_waiting_reads_is_limited() -> None:
    bench = Bench(QueueSettings(intake_operations=3))
    bench.has_leader = False
    read: list[Result] = []
    for _ in range(4):
        bench.queue.read(read.append, 5.0)
    assert [type(result) for result in read] == [Overloaded]
    bench.has_leader = True
    bench.queue.restart()
    bench.run()
    bench.apply(bench.sent[0][0])
    assert len(read) == 4
    bench.queue.read(read.append, 5.0)
    bench.run()
    bench.apply(bench.sent[1][0])
    assert not isinstance(read[4], Failure)


def test_a_read_with_more_time_outlives_its_shared_barrier(bench: Bench) -> None:
    bench.has_leader = False
    read: list[Result] = []
    bench.queue.read(read.append, 1.0)
    bench.queue.read(read.append, 10.0)
    bench.expire_after(2)
    assert read == [TimedOut(was_sent=False, waited_ms=2000)]
    bench.has_leader = True
    bench.queue.restart()
    bench.run()
    for batch, _, _ in list(bench.sent):
        bench.apply(batch)
    assert len(read) == 2
    assert not isinstance(read[1], Failure)


def test_a_stopped_queue_fails_waiting_and_new_operations(bench: Bench) -> None:
    bench.send(1)
    bench.submit(2)
    bench.queue.stop("enough")
    bench.submit(3)
    bench.queue.fail("enough")
    assert bench.answers == {
        1: Stopping(was_sent=True, reason="enough"),
        2: Stopping(was_sent=False, reason="enough"),
        3: Stopping(was_sent=False, reason="enough"),
    }
    assert bench.queue.is_empty


def test_a_failing_callback_does_not_affect_other_callers(bench: Bench) -> None:
    def refuse(_: Result) -> None:
        raise RuntimeError("mine")

    bench.queue.submit(encode(New(1)), refuse, 1.0)
    bench.send(2)
    bench.apply(bench.sent[0][0])
    assert 2 in bench.answers


def test_a_refused_batch_fails_all_its_operations(bench: Bench) -> None:
    bench.send(1, 2)
    batch = bench.sent[0][0]
    refused = bench.machine.apply(2, b"nonsense")
    bench.queue.applied(batch, refused)
    assert failure(bench.answers[1]).code == failure(bench.answers[2]).code == "malformed"


def test_a_queue_recognises_its_own_batches(bench: Bench) -> None:
    bench.send(1)
    batch = bench.sent[0][0]
    assert bench.queue.committed(bytes(batch.command)) is batch
    other = DoubleQueue("a", 8, bench.host, bench, QueueSettings())
    assert other.committed(batch.command) is None
    assert bench.queue.committed(encode(Append(1, 1, b""))) is None


def test_no_read_joins_a_barrier_that_was_answered(bench: Bench) -> None:
    bench.has_leader = False
    read: list[Result] = []
    bench.submit(1)
    bench.queue.read(read.append, 1.0)
    bench.expire_after(2)
    assert len(read) == 1
    bench.queue.read(read.append, 10.0)
    bench.has_leader = True
    bench.queue.restart()
    bench.apply(bench.sent[0][0])
    assert len(read) == 2


def test_reads_of_a_stopped_queue_fail(bench: Bench) -> None:
    read: list[Result] = []
    bench.queue.read(read.append, 1.0)
    bench.queue.fail("enough")
    bench.queue.read(read.append, 1.0)
    assert [failure(one).code for one in read] == ["stopping", "stopping"]


def test_the_number_of_committed_batches_not_yet_applied_is_limited() -> None:
    bench = Bench(QueueSettings(batch_operations=1, pipeline_from_operations=1))
    bench.send(*range(100))
    for batch, _, _ in bench.sent:
        bench.queue.committed(batch.command)
        bench.queue.pump()
    assert len(bench.sent) == bench.queue.limits.window_batches // 2


# Operations that wait behind other operations


class SessionBench(Bench):
    """A queue with a session, to which a test appends data."""

    def __init__(self) -> None:
        super().__init__()
        self.send(0)
        self.apply(self.sent[0][0])
        self.told: list[str] = []

    def append(
        self, data: bytes, *behind: Waiting, revision: int | None = None, timeout_s: float = 10.0
    ) -> Waiting:
        def answered(result: Result) -> None:
            self.told.append(result.code if isinstance(result, Failure) else data.decode())

        append = encode(Append(1, 1, data, revision))
        return self.queue.submit(append, answered, timeout_s, behind=behind)

    def finish(self) -> None:
        """Apply batches until all are answered."""
        self.run()
        while self.queue.metrics()["unanswered_batches"]:
            self.apply(self.queue.unanswered_batches()[0])

    @property
    def chunks(self) -> list[bytes]:
        session = self.machine.session(1)
        assert session is not None
        return session.chunks


def chain(bench: SessionBench, *data: bytes) -> Waiting:
    """Append each item in its own operation, *behind* the previous one. The item `bad` fails."""
    last: tuple[Waiting, ...] = ()
    for one in data:
        last = (bench.append(one, *last, revision=99 if one == b"bad" else None),)
    return last[0]


@pytest.mark.parametrize("is_sent", [True, False])
def test_operations_behind_a_failure_are_skipped_and_all_others_applied_in_order(
    *, is_sent: bool
) -> None:
    bench = SessionBench()
    before = bench.append(b"0")
    if is_sent:
        bench.run()
    bench.append(b"1", before)
    last = chain(bench, b"2", b"bad", b"3", b"4")
    other = bench.append(b"5", last)
    bench.append(b"6")
    bench.finish()
    bench.append(b"7", other)
    bench.finish()
    assert sorted(bench.told) == sorted(["0", "1", "2", "revision_mismatch", *["skipped"] * 4, "6"])
    assert bench.chunks == [b"0", b"1", b"2", b"6"]
    assert bench.queue.depth == bench.queue.metrics()["intake_bytes"] == 0


def test_operations_behind_others_share_their_batch() -> None:
    bench = SessionBench()
    before = len(bench.sent)
    last: tuple[Waiting, ...] = ()
    for number in range(400):
        last = (bench.append(b"%d" % number, *last),)
    bench.finish()
    assert len(bench.sent) - before == 1
    assert bench.chunks == [b"%d" % number for number in range(400)]


def test_an_operation_behind_several_waits_until_one_is_left() -> None:
    bench = SessionBench()
    first, second = bench.append(b"1"), bench.append(b"2")
    bench.append(b"3", first, second)
    bench.append(b"4")
    bench.finish()
    assert bench.chunks == [b"1", b"2", b"3", b"4"]


def test_an_operation_behind_an_unknown_outcome_is_skipped() -> None:
    bench = SessionBench()
    lost = bench.append(b"1", timeout_s=1.0)
    bench.run()
    bench.append(b"2", lost)
    bench.expire_after(2.0)
    bench.finish()
    assert bench.told == ["timed_out", "skipped"]
    assert bench.chunks == [b"1"]


class Leaver:
    has_left = False


def test_operations_of_a_caller_that_has_left_do_not_time_out() -> None:
    bench, leaver = Bench(), Leaver()
    bench.has_leader = False
    answers: list[Result] = []
    bench.queue.submit(encode(New(1)), answers.append, 1.0, asker=leaver)
    leaver.has_left = True
    bench.expire_after(5.0)
    bench.queue.suspend("nobody leads")
    assert not answers
    bench.has_leader = True
    bench.queue.admit()
    bench.queue.pump()
    bench.apply(bench.sent[-1][0])
    assert not isinstance(answers[0], Failure)


@pytest.mark.parametrize("count", [1500, 15_000])
@pytest.mark.parametrize("code", ["no_leader", "timed_out", "skipped"])
def test_operations_fail_page_by_page(bench: Bench, code: str, count: int) -> None:
    codes: list[str] = []
    first = bench.queue.submit(encode(Append(99, None, b"x")), bool, 10.0)
    bench.run()
    bench.apply(bench.sent[0][0])
    behind = (first,) if code == "skipped" else ()
    bench.has_leader = False
    bench.queue.restart()
    for _ in range(count):
        bench.queue.submit(encode(New(1)), lambda one: codes.append(one.code), 1.0, behind=behind)

    if code == "no_leader":
        bench.queue.suspend("nobody leads")
    elif code == "timed_out":
        bench.expire_after(2.0)
    else:
        bench.has_leader = True
        bench.queue.pump()
    assert len(codes) == 1024
    bench.run()
    assert codes == [code] * count
    assert bench.queue.is_empty


def test_slow_reads_are_answered_over_several_turns(bench: Bench, monkeypatch) -> None:
    answers: list[Result] = []
    for _ in range(100):
        bench.queue.read(answers.append, 10.0)
    bench.run()
    monkeypatch.setattr(bench.host, "time", lambda: len(answers) * 0.003)
    ((batch, _, _),) = bench.sent
    bench.queue.applied(batch, bench.machine.apply(2, batch.command))
    assert (len(answers), bench.queue.is_empty) == (4, False)
    bench.run()
    assert (answers, bench.queue.is_empty) == ([2] * 100, True)


def test_the_operations_of_a_transaction_fill_the_intake() -> None:
    bench = Bench(QueueSettings(intake_operations=100))
    bench.queue.submit(encode(New(1)), bool, 10.0, weight=100)
    bench.submit(1)
    assert isinstance(bench.answers[1], Overloaded)

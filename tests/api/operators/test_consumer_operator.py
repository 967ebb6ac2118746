"""Heartbeats of consumers, and the fate of their sessions, with a fake loop."""

from typing import Any

import pytest

from ritornello_api.operators.consumer_operator import (
    BEATS_PER_LEASE,
    SILENT_PERIODS,
    SPARE_S,
    ConsumerOperator,
    Consumers,
    Held,
    Liveness,
)
from ritornello_state import Cause, Phase, encode
from ritornello_state import operations as op
from ritornello_state.policy import DEFAULT_POLICY
from tests.api.fakes import FakeCluster, FakeGateway, unlimited_budget

THEME = 7
IDLE_S = 15.0
LEASE_S = DEFAULT_POLICY.lease_ms / 1000


class Connection:
    """A listener that counts its calls."""

    def __init__(self) -> None:
        self.beats = 0
        self.silences = 0
        self.lost: list[tuple[int, int, str]] = []
        self.current_liveness = Liveness.SILENT

    def liveness(self) -> Liveness:
        return self.current_liveness

    def on_heartbeat(self) -> None:
        self.beats += 1

    def on_silence(self) -> None:
        self.silences += 1

    def on_lost(self, session_id: int, epoch: int, cause: str) -> None:
        self.lost.append((session_id, epoch, cause))


class Node:
    """A node's consumers."""

    def __init__(self, cluster: FakeCluster, name: str) -> None:
        self.cluster = cluster
        self.gateway: FakeGateway = cluster.node(name)
        self.consumers = Consumers(
            self.gateway, cluster.loop, budget=unlimited_budget(), idle_period_s=IDLE_S
        )

    def connect(self) -> tuple[ConsumerOperator, Connection]:
        connection = Connection()
        return self.consumers.connect(connection), connection

    def new(self, consumer: ConsumerOperator) -> int:
        """Create a session that the consumer holds."""
        found: list[int] = []

        def created(result: Any) -> None:
            found.append(result.session_id)
            consumer.hold([Held(result.session_id, result.epoch)])

        consumer.may_hold = True
        self.gateway.submit(encode(op.New(THEME, consumer=consumer.name)), created)
        self.gateway.commit()
        return found[0]

    def session(self, session_id: int) -> Any:
        return self.cluster.machine.session(session_id)


@pytest.fixture
def node() -> Node:
    return Node(FakeCluster(), "a")


def heartbeats(node: Node) -> int:
    return sum(one.encoded == encode(op.Heartbeat(b"a/1/1")) for one in node.gateway.queue)


def test_one_heartbeat_renews_all_sessions_of_a_consumer(node: Node) -> None:
    consumer, connection = node.connect()
    ids = [node.new(consumer) for _ in range(50)]
    for beats in range(1, 4 * BEATS_PER_LEASE):
        consumer.was_heard = True
        node.cluster.loop.advance(LEASE_S / BEATS_PER_LEASE)
        assert (len(node.gateway.queue), heartbeats(node)) == (1, 1)
        node.gateway.commit()
        assert connection.beats == beats
    assert node.cluster.machine.stale(100) == []
    assert node.session(ids[0]).deadline_ms > node.cluster.machine.now_ms + 0.9 * LEASE_S * 1000


def test_a_consumer_without_sessions_sends_no_heartbeats_to_the_cluster(
    node: Node,
) -> None:
    consumer, connection = node.connect()
    for _ in range(20):
        consumer.was_heard = True
        node.cluster.loop.advance(IDLE_S)
    assert (connection.beats, connection.silences, node.gateway.submitted) == (20, 0, 0)


def test_a_short_lease_is_checked_more_often_and_a_long_one_not_less(node: Node) -> None:
    node.cluster.do(op.SetPolicy(THEME, (("lease_ms", 400),)))
    consumer, connection = node.connect()
    session_id = node.new(consumer)
    node.cluster.loop.advance(1)
    assert connection.beats == SILENT_PERIODS
    node.cluster.do(op.SetPolicy(THEME, (("lease_ms", 10 * 3600 * 1000),)))
    consumer, connection = node.connect()
    node.new(consumer)
    node.cluster.loop.advance(IDLE_S + 1)
    assert connection.beats == 1
    assert session_id


def test_a_silent_consumer_sends_no_heartbeats_and_is_gone_after_a_lease(node: Node) -> None:
    consumer, connection = node.connect()
    node.new(consumer)
    node.cluster.loop.advance(LEASE_S / BEATS_PER_LEASE)
    node.gateway.commit()
    node.cluster.loop.advance(LEASE_S)
    assert connection.silences == 0
    node.cluster.loop.advance(LEASE_S / BEATS_PER_LEASE)
    assert (connection.silences, len(node.gateway.queue)) == (1, 0)
    assert len(node.cluster.machine.stale(100)) == 0
    node.cluster.do()
    assert len(node.cluster.machine.stale(100)) == 1


def test_a_silent_consumer_is_gone_after_a_lease_even_if_it_loses_its_sessions(
    node: Node,
) -> None:
    consumer, connection = node.connect()
    session_id = node.new(consumer)
    node.cluster.loop.advance(2 * LEASE_S / BEATS_PER_LEASE)
    node.cluster.do(op.Remove(session_id, 1))
    assert not consumer.held
    node.cluster.loop.advance(LEASE_S)
    assert connection.silences == 1
    consumer.was_heard = True
    node.cluster.loop.advance(LEASE_S)
    assert connection.silences == 1


def test_a_consumer_of_unknown_liveness_is_neither_gone_nor_alive(node: Node) -> None:
    consumer, connection = node.connect()
    node.new(consumer)
    node.cluster.loop.advance(LEASE_S / BEATS_PER_LEASE)
    node.gateway.commit()
    connection.current_liveness = Liveness.UNKNOWN
    node.cluster.loop.advance(4 * LEASE_S)
    assert (connection.silences, heartbeats(node)) == (0, 0)
    connection.current_liveness = Liveness.SILENT
    node.cluster.loop.advance(LEASE_S)
    assert connection.silences == 0
    node.cluster.loop.advance(LEASE_S / BEATS_PER_LEASE)
    assert connection.silences == 1


def test_a_connection_that_is_alive_keeps_its_sessions_without_requests(node: Node) -> None:
    consumer, connection = node.connect()
    node.new(consumer)
    connection.current_liveness = Liveness.ALIVE
    for _ in range(4 * BEATS_PER_LEASE):
        node.cluster.loop.advance(LEASE_S / BEATS_PER_LEASE)
        node.gateway.commit()
    assert (connection.silences, node.cluster.machine.stale(100)) == (0, [])


# Leaving and vanishing


def test_the_sessions_of_a_consumer_that_leaves_are_stored(node: Node) -> None:
    consumer, _ = node.connect()
    ids = [node.new(consumer) for _ in range(3)]
    consumer.leave(Cause.DISCONNECTED, "it left")
    assert node.consumers.releasing == 1
    node.gateway.commit()
    assert {node.session(one).phase for one in ids} == {Phase.STORED}
    assert node.session(ids[0]).history[0].reason == "it left"
    assert (node.consumers.holders, node.consumers.releasing) == ({}, 0)
    assert node.cluster.loop.count == 0


def test_many_sessions_are_released_page_by_page(node: Node) -> None:
    node.cluster.do(op.SetLimits((("acquire_count", 2),)))
    consumer, _ = node.connect()
    ids = [node.new(consumer) for _ in range(5)]
    consumer.leave(Cause.DISCONNECTED, "it left")
    node.gateway.commit_all()
    assert {node.session(one).phase for one in ids} == {Phase.STORED}
    assert node.consumers.releasing == 0


def test_a_consumer_without_requests_leaves_without_an_operation(node: Node) -> None:
    consumer, _ = node.connect()
    consumer.leave(Cause.DISCONNECTED, "it left")
    assert node.gateway.submitted == 0


def test_a_session_that_a_vanished_consumer_never_got_is_returned(node: Node) -> None:
    consumer, _ = node.connect()
    kept = node.new(consumer)
    consumer.vanish()
    given = node.new(consumer)
    node.gateway.commit_all()
    assert (node.session(kept).phase, node.session(given).phase) == (Phase.ACTIVE, Phase.READY)
    assert node.session(given).attempts == 0


def test_a_session_that_a_vanished_consumer_knows_waits_for_its_lease(node: Node) -> None:
    consumer, _ = node.connect()
    session_id = node.new(consumer)
    consumer.vanish()
    consumer.hold([Held(session_id, 1)], is_known=True)
    node.gateway.commit_all()
    assert node.session(session_id).phase is Phase.ACTIVE


# Held sessions


def test_a_session_in_a_past_epoch_is_not_held(node: Node) -> None:
    consumer, _ = node.connect()
    session_id = node.new(consumer)
    node.cluster.do(op.Store(session_id, 1, 0), op.Acquire((THEME,), 1, b"other"))
    old, new = Held(session_id, 1), Held(session_id, 2)
    assert consumer.hold([old, new]) == [old, new]
    assert consumer.held == {}


@pytest.mark.parametrize("how", ["touch", "claim", "remove"])
def test_a_consumer_is_told_of_a_lost_session_as_soon_as_its_node_knows(
    node: Node, how: str
) -> None:
    consumer, connection = node.connect()
    session_id = node.new(consumer)
    other = Node(node.cluster, "b").connect()[0].name
    ways = {
        "touch": op.Touch(session_id, 1, other),
        "claim": op.Claim(session_id, 1, other),
        "remove": op.Remove(session_id, 1),
    }
    node.cluster.do(ways[how])
    cause = "removed" if how == "remove" else "resumed"
    assert connection.lost == [(session_id, 1, cause)]
    assert (consumer.held, node.consumers.lost) == ({}, 1)


def test_a_session_that_its_consumer_does_not_know_is_returned_later(node: Node) -> None:
    """Otherwise, heartbeats for the consumer's other sessions would keep the session active."""
    consumer, connection = node.connect()
    known = node.new(consumer)
    new = encode(op.New(THEME, consumer=consumer.name))
    node.gateway.submit(new, consumer.store_unknown_later, late=consumer.store_unknown_later)
    node.gateway.expire()
    node.gateway.commit_all()
    period_s = LEASE_S / BEATS_PER_LEASE
    passed_s = 0.0
    while node.session(known + 1).phase is Phase.ACTIVE:
        consumer.was_heard = True
        passed_s += period_s
        node.cluster.loop.advance(period_s)
        node.gateway.commit_all()
        assert passed_s < 3 * SPARE_S
    assert passed_s > SPARE_S, "returned while the consumer could still repeat the request"
    assert node.session(known + 1).attempts == 0
    assert (consumer.held, connection.lost) == ({known: 1}, [])
    assert node.session(known).phase is Phase.ACTIVE


@pytest.mark.parametrize("is_refused", [True, False])
def test_an_unknown_verdict_ends_the_session_even_if_it_is_refused(
    node: Node, *, is_refused: bool
) -> None:
    consumer, connection = node.connect()
    session_id = node.new(consumer)
    verdict = encode(op.Store(session_id, 1, 0, if_revision=9 if is_refused else None))

    def late(result: Any) -> None:
        consumer.late_verdict(Held(session_id, 1), result)

    consumer.submit(verdict, lambda _: None, (session_id,), is_ending=True, late=late)
    node.gateway.expire()
    assert consumer.held
    node.gateway.commit_all()
    session = node.session(session_id)
    assert session.phase is not Phase.ACTIVE
    if is_refused:
        assert session.history[0].reason == "its verdict was refused: revision_mismatch"
    assert (connection.lost != []) == is_refused
    assert consumer.held == {}


def test_requests_sent_before_a_failure_was_known_are_skipped(node: Node) -> None:
    consumer, _ = node.connect()
    session_id = node.new(consumer)
    results: list[Any] = []

    def send(data: bytes, heard: int, revision: int | None = None) -> None:
        append = encode(op.Append(session_id, 1, data, revision))
        consumer.submit(append, results.append, (session_id,), heard={session_id: heard})

    send(b"1", 0, revision=9)
    node.gateway.commit()
    send(b"2", 0)
    send(b"3", 2)
    node.gateway.commit()
    assert [getattr(one, "code", "done") for one in results] == [
        "revision_mismatch",
        "skipped",
        "done",
    ]
    assert node.session(session_id).data == b"3"

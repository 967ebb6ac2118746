"""Sessions are acquired as credit arrives, and never more than there is credit for."""

from ritornello_api.operators.long_poll import Waiters
from ritornello_api.websocket.pushing import Pusher
from ritornello_state import operations as op
from tests.api.fakes import FakeCluster, FakeGateway

THEME = 7


def push(sessions: int) -> tuple[FakeGateway, Pusher, list[str]]:
    """A node with ready sessions, a consumer without credit, and the ids that it will get."""
    cluster = FakeCluster()
    node, pushed = cluster.node("a"), list[str]()
    cluster.do(*(op.New(THEME, repeat_after_ms=0) for _ in range(sessions)))
    pusher = Pusher(
        Waiters(node, cluster.loop),
        b"a/1/1",
        cluster.loop,
        pushed=lambda found: pushed.extend(one.id for one in found),
        failed=lambda _: None,
        has_room=lambda: True,
    )
    return node, pusher, pushed


def test_more_credit_does_not_wait_for_the_acquire_in_flight() -> None:
    node, pusher, pushed = push(10)
    pusher.add_credit((THEME,), 1)
    pusher.add_credit((THEME,), 4)
    node.commit()
    assert pushed == ["1", "2", "3", "4", "5"]


def test_four_acquires_at_most_are_in_flight() -> None:
    node, pusher, pushed = push(10)
    for _ in range(5):
        pusher.add_credit((THEME,), 1)
    assert node.submitted == 4
    node.commit_all()
    assert len(pushed) == 5
    assert pusher.credit == 0


def test_unused_credit_is_for_later_sessions() -> None:
    node, pusher, pushed = push(1)
    pusher.add_credit((THEME,), 1)
    pusher.add_credit((THEME,), 2)
    node.commit_all()
    assert pushed == ["1"]
    node.cluster.do(*(op.New(THEME, repeat_after_ms=0) for _ in range(5)))
    node.commit_all()
    assert pushed == ["1", "2", "3"]


def test_credit_that_came_in_pieces_needs_one_acquire() -> None:
    node, pusher, pushed = push(0)
    for _ in range(3):
        pusher.add_credit((THEME,), 1)
    node.cluster.do(*(op.New(THEME, repeat_after_ms=0) for _ in range(5)))
    node.commit_all()
    assert pushed == ["1", "2", "3"]
    assert node.submitted == 1


def test_dropped_credit_is_not_used_again() -> None:
    node, pusher, pushed = push(10)
    pusher.add_credit((THEME,), 1)
    pusher.add_credit((THEME,), 1)
    pusher.drop_credit()
    node.commit_all()
    assert len(pushed) == 2  # they were acquired already
    assert node.submitted == 2


def test_a_large_credit_needs_one_acquire() -> None:
    node, pusher, pushed = push(2000)
    pusher.add_credit((THEME,), 1024)
    node.commit()
    assert (len(pushed), node.submitted) == (1024, 1)

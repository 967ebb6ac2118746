"""A waiting request gets a new session without waiting for two commits."""

from typing import Any

import pytest

from ritornello.common.names import theme_number
from ritornello_api.operators.long_poll import Waiters
from ritornello_api.schemas import requests
from ritornello_state import encode, encode_batch, themes_of_new
from ritornello_state import operations as op
from tests.api.fakes import Answers, FakeCluster

SHIP, BILL = theme_number("ship"), theme_number("bill")


class Setting:
    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.node = self.cluster.node("a")
        self.waiters = Waiters(self.node, self.cluster.loop)
        self.answers = Answers()
        self.waiters.ask((SHIP,), 10, None, lambda _, one: self.answers.append(one))

    def create(self, *operations: op.New) -> None:
        """Create sessions at this node."""
        for one in operations:
            self.waiters.expect_request(requests.New(theme=one.theme, repeat_after=0))
            self.node.submit(encode(one), lambda _: None)
        self.cluster.loop.advance(0)

    def log(self, *operations: op.Operation) -> None:
        """Show a batch of another node, before it is committed."""
        self.node.on_logged(encode_batch("b", 1, 0, 1, [encode(one) for one in operations]))

    @property
    def found(self) -> list[list[str]]:
        return [[one.id for one in found] for found in self.answers]


@pytest.fixture
def at() -> Setting:
    return Setting()


def new(theme: int = SHIP, **fields: Any) -> op.New:
    return op.New(theme, repeat_after_ms=fields.pop("after_ms", 0), **fields)


def test_sessions_are_handed_out_by_the_batch_that_creates_them(at: Setting) -> None:
    at.create(new(), new())
    at.node.commit()
    assert at.found == [["1", "2"]]
    assert at.node.submitted == 3


def test_a_batch_of_another_node_is_followed_by_an_acquire(at: Setting) -> None:
    at.log(new(BILL))
    assert at.node.submitted == 0
    at.log(new())
    assert at.node.submitted == 1
    at.node.commit(new())
    assert at.found == [["1"]]


@pytest.mark.parametrize("is_here", [True, False])
def test_a_session_is_handed_out_with_the_message_that_wakes_it(at: Setting, is_here: bool) -> None:
    message = op.Send((SHIP, b"order\n1"), "paid")

    def announce() -> None:
        if is_here:
            at.waiters.expect_request(requests.Send(name="paid"), message.target)
            at.cluster.loop.advance(0)
        else:
            at.log(op.Idempotent(b"key", 1000, message))

    if is_here:
        announce()  # there is no such session
    at.cluster.do(op.New(SHIP, b"order\n1"))
    announce()  # it is active
    assert at.node.submitted == 0
    at.cluster.do(op.Await(1, at.node.epoch(1), 0, 60_000))
    announce()
    assert at.node.submitted == 1
    at.node.commit(message)
    assert at.found == [["1"]]


def test_a_message_of_another_node_may_start_a_session(at: Setting) -> None:
    message = op.Send((SHIP, b"order-1"), "paid", start=b"")
    at.log(message)
    at.node.commit(message)
    assert at.found == [["1"]]


@pytest.mark.parametrize("delay", [None, 0.5, "1", "5m"])
def test_a_session_that_will_not_be_due_is_not_expected(at: Setting, delay: Any) -> None:
    at.waiters.expect_request(requests.New(theme=SHIP, repeat_after=delay))
    at.cluster.loop.advance(0)
    assert at.node.submitted == 0


def test_after_an_acquire_in_vain_the_next_one_waits_for_a_commit(at: Setting) -> None:
    at.log(new(after_ms=60_000))
    at.node.commit(new(after_ms=60_000))
    at.log(new())
    assert at.node.submitted == 1
    at.cluster.do(new())
    at.node.commit()
    assert at.found == [["2"]]


def test_a_second_later_sessions_are_expected_again(at: Setting) -> None:
    at.log(new(after_ms=60_000))
    at.node.commit(new(after_ms=60_000))
    at.cluster.loop.advance(1.1)
    at.log(new())
    assert at.node.submitted == 2


def test_without_a_waiting_request_the_node_does_not_look_at_the_log(at: Setting) -> None:
    at.create(new())
    assert at.node.on_logged is not None
    at.node.commit()
    assert at.node.on_logged is None


def test_new_sessions_are_recognised_in_a_batch() -> None:
    operations = [
        new(SHIP, data=b"x"),
        new(BILL, group="a"),
        op.Idempotent(b"key", 1000, new(SHIP)),
        op.Acquire((BILL,), 1, None),
        op.Append(5, 1, b"y"),
        new(7),
    ]
    batch = encode_batch("a", 1, 0, 1, [encode(one) for one in operations])
    assert themes_of_new(batch) == [SHIP, BILL, SHIP]

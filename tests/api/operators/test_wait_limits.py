"""Limits for the time that a request waits for sessions, with real state and a fake loop."""

from typing import Any

import pytest

from ritornello_api.operators.long_poll import Waiter, Waiters
from ritornello_state import operations as op
from tests.api.fakes import FakeCluster

WAIT_MS, TIMEOUT_MS = 5000, 1000


class Waiting:
    """A request that waits, and its answers."""

    def __init__(self, wait_ms: int = WAIT_MS) -> None:
        self.cluster = FakeCluster()
        self.node = self.cluster.node("a")
        self.answers: list[Any] = []
        self.waiters = waiters = Waiters(self.node, self.cluster.loop)
        self.waiter: Waiter = waiters.ask((7,), 1, None, lambda _, one: self.answers.append(one))
        waiters.limit(self.waiter, wait_ms, TIMEOUT_MS)


@pytest.mark.parametrize("wait_ms", [250, 1000, 1250, WAIT_MS])
def test_a_request_gets_an_empty_answer_when_its_time_is_over(wait_ms: int) -> None:
    at = Waiting(wait_ms)
    at.cluster.loop.advance(wait_ms / 1000 - 0.0625)
    assert at.answers == []
    at.cluster.loop.advance(0.0625)
    assert at.answers == [[]]
    at.cluster.do(op.New(7, repeat_after_ms=0))
    assert at.node.submitted == 0


def test_a_request_waits_longer_for_an_acquire_in_flight() -> None:
    at = Waiting()
    at.cluster.do(op.New(7, repeat_after_ms=0))
    at.cluster.loop.advance(5.5)
    assert at.answers == []
    at.node.commit()
    assert [one.id for one in at.answers[0]] == ["1"]
    at.cluster.loop.advance(60)
    assert len(at.answers) == 1
    assert not at.waiter.is_late


def test_a_result_after_all_limits_is_late() -> None:
    at = Waiting()
    at.cluster.do(op.New(7, repeat_after_ms=0))
    at.cluster.loop.advance(6.1)
    assert at.answers == [[]]
    assert at.waiter.is_late
    at.node.commit()
    assert [one.id for one in at.answers[1]] == ["1"]


def test_a_request_that_was_answered_early_gets_no_second_answer() -> None:
    at = Waiting()
    at.cluster.do(op.New(7, repeat_after_ms=0))
    at.node.commit()
    at.cluster.loop.advance(60)
    assert [len(one) for one in at.answers] == [1]


def test_a_request_that_has_left_has_no_time_limit() -> None:
    at = Waiting()
    at.cluster.do(op.New(7, repeat_after_ms=0))
    assert not at.waiters.leave(at.waiter), "its Acquire is in flight"
    at.cluster.loop.advance(60)
    assert at.answers == []

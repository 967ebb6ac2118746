"""Requests that wait for the end of a session, with real state and a fake loop."""

from typing import Any

import pytest

from ritornello_api.operators import end_waiters
from ritornello_api.operators.end_waiters import EndWaiter, EndWaiters
from ritornello_cluster.failures import Stopping
from ritornello_state import operations as op
from ritornello_state.errors import Overloaded
from tests.api.fakes import FakeCluster


class Setting:
    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.endings = EndWaiters(self.cluster.node("a"), self.cluster.loop)
        self.cluster.do(op.New(7), op.New(7))  # sessions 1 and 2, in epoch 1

    def wait(self, session_id: int) -> tuple[EndWaiter, list[Any]]:
        answers: list[Any] = []
        return self.endings.read(session_id, 5000, lambda _, one: answers.append(one)), answers


@pytest.fixture
def at() -> Setting:
    return Setting()


def test_all_waiting_requests_are_told_of_the_end_of_a_session(at: Setting) -> None:
    first, second, other = (at.wait(one)[1] for one in (1, 1, 2))
    at.cluster.do(op.Append(1, 1, b"x"), op.Append(2, 1, b"x"))
    assert first + second + other == []
    at.cluster.do(op.Park(1, 1))
    assert [one.phase for one in first + second] == ["parked", "parked"]
    assert (other, len(at.endings)) == ([], 1)
    at.cluster.do(op.Remove(2, 1))
    assert other == [None]
    assert (len(at.endings), at.cluster.loop.count) == (0, 0)


def test_a_session_that_has_ended_is_answered_at_once(at: Setting) -> None:
    at.cluster.do(op.Park(1, 1), op.Remove(2, 1))
    assert at.wait(1)[1][0].phase == "parked"
    assert at.wait(2)[1] == [None]


def test_the_error_for_a_replaced_result_names_that_cause(at: Setting) -> None:
    new = op.New(7, b"key", on_conflict=op.OnConflict.BRING_FORWARD)
    (created,) = at.cluster.do(new)
    _, answers = at.wait(created.session_id)
    at.cluster.do(op.Finish(created.session_id, created.epoch, b"result", 60_000), new)
    assert "has replaced it" in str(answers[0])


def test_after_the_timeout_the_answer_is_the_current_session(at: Setting) -> None:
    _, answers = at.wait(1)
    at.cluster.do(op.Append(1, 1, b"x"))
    at.cluster.loop.advance(4.9)
    assert answers == []
    at.cluster.loop.advance(0.1)
    assert [(one.phase, one.chunks) for one in answers] == [("active", [b"x"])]
    assert len(at.endings) == 0


def test_a_request_that_leaves_gets_no_answer_and_a_stop_answers_the_others(at: Setting) -> None:
    ending, answers = at.wait(1)
    at.endings.leave(ending)
    _, others = at.wait(1)
    at.endings.stop()
    assert [one.phase for one in others] == ["active"]
    assert isinstance(at.wait(1)[1][0], Stopping)  # this error makes the client ask another node
    at.cluster.do(op.Park(1, 1))
    assert at.wait(1)[1][0].phase == "parked"
    assert (answers, at.cluster.loop.count) == ([], 0)


def test_the_number_of_waiting_requests_is_limited(
    at: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(end_waiters, "ENDINGS_MAX", 1)
    at.wait(1)
    assert isinstance(at.wait(1)[1][0], Overloaded)

"""Requests that wait for sessions, with real state and a fake loop."""

from typing import Any

import pytest

from ritornello_api.operators import long_poll
from ritornello_api.operators.long_poll import Waiter, Waiters
from ritornello_state import Failure
from ritornello_state import operations as op
from ritornello_state.errors import Overloaded
from tests.api.fakes import Answers, FakeCluster

THEME, OTHER = 7, 8


class Setting:
    def __init__(self) -> None:
        self.cluster = FakeCluster()
        self.node = self.cluster.node("a")
        self.waiters = Waiters(self.node, self.cluster.loop)

    def store(self, count: int = 1, theme: int = THEME, after_ms: int = 0) -> None:
        self.cluster.do(*(op.New(theme, repeat_after_ms=after_ms) for _ in range(count)))

    def wait(
        self, *themes: int, count: int = 1, consumer: bytes | None = None
    ) -> tuple[Waiter, Answers]:
        answers = Answers()
        asked = themes or (THEME,), count, consumer
        return self.waiters.ask(*asked, lambda _, one: answers.append(one)), answers


@pytest.fixture
def at() -> Setting:
    return Setting()


def ids(answers: Answers) -> list[str]:
    (found,) = answers
    assert not isinstance(found, Failure)
    return [one.id for one in found]


def test_a_ready_session_is_acquired_at_once(at: Setting) -> None:
    at.store()
    waiter, answers = at.wait()
    at.node.commit()
    assert ids(answers) == ["1"]
    assert waiter.is_over
    assert len(at.waiters) == 0


def test_a_waiting_request_acquires_nothing_until_a_session_is_ready(at: Setting) -> None:
    _, answers = at.wait()
    at.cluster.loop.advance(60)
    at.store(theme=OTHER)
    assert (at.node.submitted, answers) == (0, [])
    at.store()
    at.node.commit()
    assert ids(answers) == ["2"]


def test_a_session_that_becomes_due_wakes_a_request(at: Setting) -> None:
    at.store(after_ms=5000)
    _, answers = at.wait()
    at.cluster.loop.advance(4.9)
    at.cluster.do()
    assert at.node.submitted == 0
    at.cluster.loop.advance(0.2)
    at.cluster.do()  # each batch has a `Tick`
    at.node.commit()
    assert ids(answers) == ["1"]


def test_each_ready_session_wakes_one_request_the_oldest_first(at: Setting) -> None:
    waiting = [at.wait() for _ in range(10)]
    at.store(3)
    assert at.node.submitted == 3
    at.node.commit()
    assert [bool(answers) for _, answers in waiting] == [True] * 3 + [False] * 7


def test_a_request_for_several_sessions_leaves_none_for_later_requests(at: Setting) -> None:
    _, first = at.wait(count=5)
    _, second = at.wait()
    at.store(4)
    at.node.commit()
    assert len(ids(first)) == 4
    assert (second, at.node.submitted) == ([], 1)


def test_no_more_requests_are_woken_than_sessions_may_be_active(at: Setting) -> None:
    at.cluster.do(op.SetPolicy(THEME, (("max_active", 2),)))
    waiting = [at.wait() for _ in range(10)]
    at.store(100)
    assert at.node.submitted == 2
    at.node.commit_all()
    assert at.node.submitted == 2
    at.cluster.do(op.Remove(int(ids(waiting[0][1])[0], 16), 1))
    at.node.commit_all()
    assert sum(bool(answers) for _, answers in waiting) == 3


def test_a_request_that_was_too_late_keeps_its_place(at: Setting) -> None:
    first, second = at.wait(), at.wait()
    at.store()
    at.node.commit(op.Acquire((THEME,)))  # acquires the session through another node
    assert first[1] == []
    at.store()
    at.node.commit()
    assert (bool(first[1]), bool(second[1])) == (True, False)


def test_a_request_for_several_themes_waits_in_the_queue_of_each(at: Setting) -> None:
    _, both = at.wait(THEME, OTHER)
    _, one = at.wait(OTHER)
    at.store(theme=OTHER)
    at.store(theme=THEME)
    at.node.commit_all()
    assert len(ids(both)) == 1
    assert len(ids(one)) == 1  # although `both` also accepts this session


def test_a_theme_that_is_named_twice_counts_once(at: Setting) -> None:
    _, answers = at.wait(THEME, THEME)
    at.store()
    at.node.commit()
    assert ids(answers) == ["1"]


def test_a_request_that_leaves_in_time_gets_no_answer(at: Setting) -> None:
    waiter, answers = at.wait()
    assert at.waiters.leave(waiter)
    at.store()
    assert (at.node.submitted, answers, len(at.waiters)) == (0, [], 0)


def test_a_request_that_leaves_too_late_gets_its_sessions(at: Setting) -> None:
    waiter, answers = at.wait()
    at.store()
    assert not at.waiters.leave(waiter)
    at.node.commit()
    assert ids(answers) == ["1"]


def test_a_request_that_leaves_too_late_may_get_an_empty_answer(at: Setting) -> None:
    waiter, answers = at.wait()
    at.store()
    at.waiters.leave(waiter)
    at.node.commit(op.Acquire((THEME,)))
    assert answers == [[]]
    assert len(at.waiters) == 0


@pytest.mark.parametrize("at_once", [True, False])
def test_a_failure_is_answered(at: Setting, at_once: bool) -> None:
    if at_once:
        at.node.refusal = Overloaded(200)
    at.store()
    _, answers = at.wait()
    if not at_once:
        at.node.expire()
    assert len(answers) == 1
    assert isinstance(answers[0], Failure)
    assert len(at.waiters) == 0


def test_a_paused_theme_wakes_no_requests_until_it_is_resumed(at: Setting) -> None:
    at.cluster.do(op.Pause(THEME))
    at.store()
    _, answers = at.wait()
    assert at.node.submitted == 0
    at.cluster.do(op.Resume(THEME))
    at.node.commit()
    assert ids(answers) == ["1"]


def test_an_installed_snapshot_wakes_requests(at: Setting) -> None:
    _, answers = at.wait()
    at.node.work_watchers, watchers = [], at.node.work_watchers
    at.store()  # the node misses this change, and gets a snapshot
    at.node.work_watchers = watchers
    at.node.on_installed()
    at.node.commit()
    assert ids(answers) == ["1"]


def test_sessions_without_a_hint_are_found_within_a_second(at: Setting) -> None:
    _, answers = at.wait()
    at.node.work_watchers, watchers = [], at.node.work_watchers
    at.store()
    at.node.work_watchers = watchers
    at.cluster.loop.advance(1.1)
    at.node.commit()
    assert ids(answers) == ["1"]


def test_when_the_node_stops_waiting_requests_get_an_empty_answer(at: Setting) -> None:
    _, idle = at.wait()
    at.store(theme=OTHER)
    _, asking = at.wait(OTHER)
    at.waiters.stop()
    assert (idle, asking) == ([[]], [])
    at.node.commit()
    assert len(ids(asking)) == 1
    _, late = at.wait()
    assert late == [[]]
    assert at.cluster.loop.count == 0


@pytest.mark.slow
def test_the_cost_of_many_requests_depends_on_their_sessions(
    at: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = 0
    count = at.node.ready_count

    def ready_count(theme: int) -> int:
        nonlocal calls
        calls += 1
        return count(theme)

    monkeypatch.setattr(at.node, "ready_count", ready_count)
    waiting: list[Any] = [at.wait() for _ in range(2000)]
    at.store(2000)
    at.node.commit_all()
    assert all(answers for _, answers in waiting)
    assert calls < 6000
    assert at.waiters.acquires == 2000
    assert at.waiters.empty_answers == 0


@pytest.mark.parametrize("bound", [1, 2])
def test_more_themes_than_an_acquire_can_name_take_turns(at: Setting, bound: int) -> None:
    at.cluster.do(op.SetLimits((("acquire_themes", bound),)))
    for theme in range(1, 6):
        at.store(3, theme)
    served = []
    for _ in range(15):
        _, answers = at.wait(*range(9))
        at.node.commit()
        served += [one.theme for one in answers[0]]
    assert served == [1, 2, 3, 4, 5] * 3


def test_a_theme_that_an_empty_acquire_has_left_out_is_served_at_once(at: Setting) -> None:
    at.cluster.do(op.SetLimits((("acquire_themes", 1),)))
    at.store()
    _, answers = at.wait(THEME, OTHER)
    at.cluster.do(op.Acquire((THEME,)), op.New(OTHER, repeat_after_ms=0))  # of another node
    at.node.commit()
    at.node.commit()
    assert ids(answers) == ["2"]


def test_the_number_of_places_in_queues_is_limited(
    at: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_poll, "PLACES_MAX", 4)
    first, _ = at.wait(1, 2)
    at.wait(1, 2)
    refused, answers = at.wait(1)
    assert refused.is_over
    (answer,) = answers
    assert isinstance(answer, Overloaded)
    at.waiters.leave(first)
    _, answers = at.wait(1, 2)
    assert not answers


def test_one_consumer_cannot_take_all_places(at: Setting, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_poll, "CONSUMER_PLACES_MAX", 2)
    first, _ = at.wait(1, 2, consumer=b"greedy")
    refused, answers = at.wait(1, consumer=b"greedy")
    assert refused.is_over
    assert isinstance(answers[0], Overloaded)
    assert not at.wait(1, 2, consumer=b"other")[1]
    assert not at.wait(1, 2)[1]
    assert len(at.waiters) == 3
    at.waiters.leave(first)
    assert len(at.waiters) == 2
    assert not at.wait(1, consumer=b"greedy")[1]


def test_many_themes_are_checked_in_several_turns(
    at: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_poll, "_CHECKED_THEMES", 3)
    waiting_for = [at.wait(theme)[1] for theme in range(1, 11)]
    at.node.work_watchers.remove(at.waiters)  # no hint comes
    for theme in range(1, 11):
        at.store(theme=theme)
    at.cluster.loop.advance(2)
    at.node.commit_all()
    assert all(map(ids, waiting_for))

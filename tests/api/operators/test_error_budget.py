import pytest

from ritornello_api.operators.error_budget import ErrorBudget
from ritornello_cluster.failures import Stopping, TimedOut
from ritornello_state import Failure
from ritornello_state.errors import Overloaded, SessionNotFound

LATE = TimedOut(was_sent=True, waited_ms=10)


class Node:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.is_ready = True
        self.spent = 0
        self.budget = ErrorBudget(
            failures=3,
            window_s=10,
            time=lambda: self.now_s,
            is_node_ready=lambda: self.is_ready,
            on_spent=self.leave,
        )

    def leave(self) -> None:
        self.spent += 1

    def fail(self, *seconds: float) -> None:
        for at_s in seconds:
            self.now_s = at_s
            self.budget.record(LATE)


@pytest.fixture
def node() -> Node:
    return Node()


def test_lasting_errors_spend_the_budget_once(node: Node) -> None:
    node.fail(0, 4, 8)
    assert node.spent == 0  # enough errors, but they did not last long enough
    node.fail(10, 11, 12)
    assert (node.spent, node.budget.is_spent) == (1, True)


def test_a_few_errors_over_a_long_time_do_not_spend_it(node: Node) -> None:
    node.fail(0, 10)
    assert node.spent == 0


@pytest.mark.parametrize("answer", [None, SessionNotFound()])
def test_any_answer_of_the_cluster_resets_it(node: Node, answer: Failure | None) -> None:
    node.fail(0, 5, 9)
    node.budget.record(answer)
    node.fail(11, 12)
    assert (node.spent, node.budget.failures) == (0, 2)


@pytest.mark.parametrize("failure", [Overloaded(10), Stopping(was_sent=True, reason="asked to")])
def test_refusals_of_the_node_itself_do_not_count(node: Node, failure: Failure) -> None:
    node.fail(0, 5)
    node.budget.record(failure)
    node.fail(10)
    assert node.spent == 1


def test_errors_without_a_leader_do_not_count(node: Node) -> None:
    node.is_ready = False
    node.fail(*range(0, 100, 5))
    assert node.spent == 0
    node.is_ready = True
    node.fail(100, 105)
    assert node.spent == 0


def test_a_long_pause_between_errors_resets_it(node: Node) -> None:
    node.fail(0)
    node.fail(1000, 1001, 1002)
    assert node.spent == 0

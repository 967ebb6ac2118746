"""The bounds of rate limits in a cluster, with the Ticks that its leader really sends."""

from bisect import bisect_left
from functools import partial

import pytest

from ritornello_state import Failure, Result, encode
from ritornello_state.operations import Acquire, New, SetPolicy
from ritornello_state.records import PACE
from tests.simulation.cluster import Cluster
from tests.simulation.node import SimNode
from tests.simulation.quiet import Quiet, quiet_cluster
from tests.state.driver import everything
from tests.suite.tiers import slow_except

THEME = 77
SETTINGS = ("max_starts_per_minute", "max_starts_per_minute_per_group")
POLL_S = 0.005


class Backlog:
    """One group's sessions, and a worker that takes them as soon as its node offers any."""

    def __init__(self, quiet: Quiet, setting: str, per_minute: int, sessions: int) -> None:
        self.cluster: Cluster = quiet.cluster
        self.starts_ms: list[int] = []
        queue = quiet.leader.replica.queue
        queue.submit(encode(SetPolicy(THEME, ((setting, per_minute),))), bool, 5.0)
        for _ in range(sessions):
            queue.submit(encode(New(THEME, repeat_after_ms=0, group="ann")), bool, 5.0)
        self.cluster.run(0.5)

    def work(self, node: SimNode, seconds: float) -> None:
        for _ in range(round(seconds / POLL_S)):
            if node.replica.machine.theme(THEME).can_serve:
                on_result = partial(self._on_result, node)
                node.replica.queue.submit(encode(Acquire((THEME,), 100)), on_result, 5.0)
            self.cluster.run(POLL_S)

    def _on_result(self, node: SimNode, result: Result) -> None:
        if not isinstance(result, Failure):
            machine = node.replica.machine
            self.starts_ms += [machine.session(one.session_id).updated_ms for one in result]

    @property
    def peak_per_second(self) -> int:
        return max(
            bisect_left(self.starts_ms, start_ms + 1000) - position
            for position, start_ms in enumerate(self.starts_ms)
        )


@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize("per_minute", slow_except([60, 170, 400, 570, 2400, 12_000], 170))
def test_a_backlog_gets_its_rate_and_no_second_much_more(setting: str, per_minute: int) -> None:
    seconds = 5
    per_second = per_minute / 60
    with quiet_cluster() as quiet:
        backlog = Backlog(quiet, setting, per_minute, round(1.5 * seconds * per_second))
        backlog.work(quiet.followers[0], seconds)

    assert backlog.peak_per_second <= 1.1 * per_second + 1
    after_burst = [start_ms for start_ms in backlog.starts_ms if start_ms > backlog.starts_ms[0]]
    span_s = (backlog.starts_ms[-1] - backlog.starts_ms[0]) / 1000
    assert span_s >= seconds - 1.1
    assert len(after_burst) >= 0.95 * per_second * span_s


@pytest.mark.slow
def test_a_group_keeps_its_pace_across_leaders_and_restarts_and_then_costs_nothing() -> None:
    with quiet_cluster() as quiet:
        cluster = quiet.cluster
        backlog = Backlog(quiet, "max_starts_per_minute_per_group", 3, sessions=2)
        node = quiet.followers[0]
        backlog.work(node, 1)
        quiet.leader.kill()
        backlog.work(node, 5)
        assert cluster.leader() in quiet.followers

        for follower in quiet.followers:
            follower.kill()
        cluster.start()
        cluster.run(5)
        backlog.work(node, 15)
        first_ms, second_ms = backlog.starts_ms
        assert 20_000 <= second_ms - first_ms <= 20_100

        assert PACE in {item.kind for item in everything(node.replica.machine)}
        cluster.run(20)
        assert PACE not in {item.kind for item in everything(node.replica.machine)}

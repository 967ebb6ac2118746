import pytest

from ritornello_cluster.clock import COMPARE_S, Clock
from tests.simulation.world import VirtualHost, World

HOUR_MS = 3_600_000


class Members:
    """Members with wall clocks. The first member is the leader."""

    def __init__(self, *wall_ms: int) -> None:
        self.wall_ms = dict(zip("abc", wall_ms, strict=False))
        self.heard = set(self.wall_ms)
        self.world = World(1)
        others = list(self.wall_ms)[1:]
        self.clock = Clock("a", lambda: others, VirtualHost(self.world).time, self.read, 100)
        self.begin_s = self.world.now_s
        self.exchange_readings()

    def read(self, node_id: str = "a") -> int:
        return self.wall_ms[node_id] + round((self.world.now_s - self.begin_s) * 1000)

    def exchange_readings(self) -> None:
        for peer in self.heard - {"a"}:
            self.clock.add_reading(peer, self.read(peer))

    def wait(self, seconds: float) -> None:
        self.world.step(self.world.now_s + seconds)

    def lead(self, seconds: float = 10) -> int:
        """Compare the clocks for a while. Returns the sum of the replicated time's steps, in ms."""
        stepped_ms = 0
        for _ in range(round(seconds / COMPARE_S)):
            self.wait(COMPARE_S)
            self.exchange_readings()
            stepped_ms += self.clock.step()
        return stepped_ms


def test_time_starts_at_the_wall_clock_and_continues_with_the_monotonic_one() -> None:
    members = Members(50_000)
    assert members.clock.start(20_000) == 30_000
    members.wall_ms["a"] = 1  # a clock that is set back has no effect
    assert members.lead(2) == 0
    assert members.clock.now_ms == 52_000


def test_the_first_start_of_a_cluster_has_no_gap() -> None:
    assert Members(50_000).clock.start(0) == 0


def test_a_wall_clock_that_is_behind_does_not_turn_time_back() -> None:
    members = Members(50_000)
    assert members.clock.start(60_000) == 0
    members.wait(1)
    assert members.clock.now_ms == 61_000


def test_one_wrong_clock_of_three_does_not_set_the_first_time(
    caplog: pytest.LogCaptureFixture,
) -> None:
    members = Members(2 * HOUR_MS, HOUR_MS - 10, HOUR_MS)
    members.wait(5)
    assert members.clock.start(HOUR_MS) == 5_000
    assert "3600.0 s off the median" in caplog.text
    assert members.clock.offset_s == HOUR_MS / 1000
    members.wall_ms["b"] = 2 * HOUR_MS
    members.exchange_readings()
    assert members.clock.start(HOUR_MS) == HOUR_MS + 5_000


@pytest.mark.parametrize(("replicated_ms", "begins_ms"), [(0, 9_000_000), (5_000, 5_000)])
def test_of_two_clocks_the_earlier_counts_except_in_a_new_cluster(
    replicated_ms: int, begins_ms: int
) -> None:
    members = Members(9_000_000, 1_000)
    members.clock.start(replicated_ms)
    assert members.clock.now_ms == begins_ms


def test_a_tick_is_due_once_per_period() -> None:
    members = Members(0)
    members.clock.start(0)
    late = [members.clock.is_late]
    members.clock.next_tick_ms()
    late.append(members.clock.is_late)
    members.wait(0.101)
    late.append(members.clock.is_late)
    assert late == [True, False, True]


@pytest.mark.parametrize("node_id", "abc")
@pytest.mark.parametrize("off_ms", [HOUR_MS, -HOUR_MS])
def test_one_wrong_clock_of_three_does_not_change_the_time(node_id: str, off_ms: int) -> None:
    members = Members(2 * HOUR_MS, 2 * HOUR_MS, 2 * HOUR_MS)
    members.clock.start(1)
    members.wall_ms[node_id] += off_ms
    assert members.lead() == 0
    members.heard.discard("c")  # while c is unreachable, the time does not step
    assert members.lead(40) == 0


def test_the_time_follows_clocks_that_are_corrected(caplog: pytest.LogCaptureFixture) -> None:
    members = Members(0, 0, 0)
    members.clock.start(0)
    members.clock.next_tick_ms()
    members.wall_ms |= {"a": HOUR_MS, "b": HOUR_MS + 500}
    assert members.lead() == HOUR_MS
    assert members.clock.now_ms == HOUR_MS + 10_000
    assert "by 3600.0 s" in caplog.text
    assert "a by 3600.0 s, b by 3600.5 s, c by 0.0 s" in caplog.text
    assert members.clock.steps == 1
    members.wall_ms = dict.fromkeys("abc", 0)  # the clocks go back, but not the replicated time
    assert members.lead() == 0


def test_old_clock_readings_do_not_count() -> None:
    members = Members(0, HOUR_MS, HOUR_MS)
    members.clock.start(1)
    members.heard.clear()
    members.wait(31)
    members.wall_ms["a"] += 2 * HOUR_MS
    assert members.lead() == 0


def test_a_single_node_follows_its_clock_unless_it_is_soon_set_back() -> None:
    members = Members(0)
    members.clock.start(0)
    members.wall_ms["a"] = HOUR_MS
    assert members.lead(COMPARE_S) == 0
    members.wall_ms["a"] = 0
    assert members.lead() == 0
    members.wall_ms["a"] = HOUR_MS
    assert members.lead() == HOUR_MS

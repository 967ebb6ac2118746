"""The checks of the soak find what they are for."""

import pytest

from tests.soak.growth import MIB, growths
from tests.soak.load import lost_steps


@pytest.mark.parametrize(
    ("measure", "after_runs", "fails"),
    [
        ("memory MiB", lambda runs: 100 + runs * 60 / MIB, True),
        ("memory MiB", lambda runs: min(100, runs / 500), False),
        ("memory MiB", lambda runs: 300 if runs == 178_000 else 100, False),
        ("open files", lambda runs: 30 + runs // 6000, True),
        ("open files", lambda runs: 35 if runs > 150_000 else 25, False),
        ("history MiB", lambda runs: runs * 250 / MIB, False),
        ("history MiB", lambda runs: runs * 600 / MIB, True),
    ],
    ids=["leak", "cache", "peak", "sockets", "leader", "summaries", "details"],
)
def test_only_steady_growth_fails(measure, after_runs, fails):
    counts = range(0, 180_000, 2000)
    [found] = growths([{"ended": one, f"node-1 {measure}": after_runs(one)} for one in counts])
    assert found.is_too_large == fails


@pytest.mark.parametrize(
    ("leaked", "fails"),
    [
        (lambda _: 0, False),
        (lambda number: 50 * (number == 66), False),
        (lambda number: 3 * (number % 4), True),
        (lambda number: number // 8, True),
    ],
    ids=["none", "peak", "in each term", "from term to term"],
)
def test_files_that_leak_only_on_a_leader_fail(leaked, fails):
    samples = []
    for number in range(70):  # a term lasts four samples, and node-1 leads in every third
        files = 35 + leaked(number)
        own = files if number // 4 % 3 == 0 else 25
        samples.append({"ended": 0, "node-1 open files": own, "leader open files": files})
    assert any(one.is_too_large for one in growths(samples)) == fails


def test_an_effect_may_repeat_but_not_differ():
    tokens = {"repeated": "a", "lost": "b", "skipped": "c"}
    found = lost_steps(tokens, "repeated a\nrepeated a\nlost x\nlost b\n")
    assert [one.split()[0] for one in found] == ["lost", "skipped"]

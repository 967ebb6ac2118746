"""The warning about results comes hours early, only if needed, and its advice works."""

import re

import pytest

from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.schemas.times import duration_ms
from ritornello_api.warnings.forecast import Forecast
from ritornello_api.warnings.rules import ClusterWarning, of_state
from ritornello_state import Failure
from ritornello_state import operations as op
from ritornello_state.limits import DAY_MS, HOUR_MS, MIB, MINUTE_MS
from tests.state.driver import Driver
from tests.suite.tiers import slow_except

SHIP, MAIL = 7, 8


class Load:
    """Ends a run of `ship` and of `mail` every ten minutes, which fills the state in 15 hours."""

    def __init__(self, keep_ms: int, theme: int = SHIP, *, is_handler: bool = False) -> None:
        self.is_handler = is_handler
        self.driver, self.forecast = Driver(), Forecast()
        self.keep_ms, self.theme, self.refused = keep_ms, theme, 0
        self.driver.succeed(op.SetLimits((("state_bytes", MIB),)))

    def run(self, hours: int) -> list[ClusterWarning | None]:
        driver, keep_ms, found = self.driver, self.keep_ms, []
        new = (SHIP, "ship", 0, keep_ms, b"%d" % keep_ms), (MAIL, "mail", 0, DAY_MS, b"")
        if not self.is_handler:
            driver.succeed(op.Declare(b"worker", new=new))
        for _ in range(6 * hours):
            self._end(self.theme, bytes(9200), keep_ms)
            self._end(MAIL, b"", DAY_MS)
            self.forecast.update(driver.machine, driver.advance(10 * MINUTE_MS))
            found.append(self.forecast.warning)
        return found

    def _end(self, theme: int, result: bytes, keep_ms: int) -> None:
        if isinstance(self.driver.do(op.New(theme, repeat_after_ms=0)), Failure):
            self.refused += 1
        else:
            (run,) = self.driver.succeed(op.Acquire((theme,)))
            self.driver.succeed(op.Finish(run.session_id, run.epoch, result, keep_ms))


def advice_in(warning: ClusterWarning | None) -> int:
    assert warning is not None
    (keep,) = re.findall(r"`ritornello runs shorten-keep ship (\w+)`", warning.help)
    return duration_ms(keep) or 0


@pytest.mark.parametrize("theme", [SHIP, theme_number("steps.ship")])
def test_it_says_when_new_runs_are_refused(theme: int) -> None:
    load = Load(DAY_MS, theme)
    assert not any(load.run(2))
    warning = load.run(3)[-1]
    assert (warning.theme, warning.level) == ("ship", "warn")
    assert warning.text.endswith("in about 10 h")
    assert all(load.run(10))
    assert not load.refused
    assert load.run(1)[-1].level == "bad"
    assert load.refused
    state = load.driver.machine
    assert [one.level for one in of_state(state.size_bytes, MIB, state.starts_bound_bytes)] == [
        "bad"
    ]


def test_the_warning_returns_soon_after_a_snapshot() -> None:
    load = Load(DAY_MS)
    load.run(5)
    load.driver.machine.theme(SHIP).finished_bytes = 0  # a snapshot does not have this count
    assert all(load.run(1)[1:])


@pytest.mark.slow
@pytest.mark.parametrize("is_handler", [False, True])
def test_results_that_expire_in_time_get_no_warning(is_handler: bool) -> None:
    assert not any(Load(12 * HOUR_MS, is_handler=is_handler).run(30))


def test_it_names_the_theme_of_a_handler_and_advises_its_keep() -> None:
    load = Load(DAY_MS, is_handler=True)
    assert not any(load.run(2))
    warning = load.run(3)[-1]
    assert warning.theme == str(SHIP)
    assert warning.text.endswith("too full for new jobs in about 12 h")
    load.run(11)
    assert not load.refused
    load.run(2)
    assert load.refused

    (keep,) = re.findall(r'Give the handler `keep="(\w+)"`', warning.help)
    assert not any(Load(duration_ms(keep), is_handler=True).run(16))


@pytest.mark.parametrize("hours", slow_except([5, 17, 23], 17))
def test_the_advice_lets_the_load_go_on(hours: int) -> None:
    load = Load(DAY_MS)
    load.keep_ms, load.refused = advice_in(load.run(hours)[-1]), 0
    assert load.keep_ms >= 8 * HOUR_MS
    ids = [one.session_id for one in load.driver.machine.listed(SHIP, 0, 1000)[0]]
    load.driver.succeed(op.ShortenKeep(tuple(ids), load.keep_ms))
    load.driver.advance(1)
    assert not any(load.run(30))
    assert not load.refused

"""Times in the formats that users write and read."""

import asyncio
from datetime import UTC, datetime, timedelta
from math import inf, nan

import pytest

import ritornello
import ritornello.sync
from ritornello.common.times import duration_of, seconds_of
from ritornello.runs.lines import utc
from ritornello.testing import LocalServer
from tests.sdk.functions.working import working
from tests.support.waiting import until

NOW_S = datetime(2030, 1, 31, 8, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        (90, 90),
        (1.5, 1.5),
        ("60", 60),
        ("250ms", 0.25),
        ("5m", 300),
        ("1h30m", 5_400),
        ("1.5h", 5_400),
        (" 2d 12h ", 216_000),
        ("90 minutes", 5_400),
        ("2 Days", 172_800),
        ("1H30M", 5_400),
        ("5M 30S", 330),
        ("5 MIN", 300),
        ("5MS", 0.005),
        (1e308, 1e12),
        pytest.param(10**400, 1e12, id="no float"),
        ("1 hour 30 min", 5_400),
        (timedelta(minutes=2), 120),
        ("2030-01-31T10:00+01:00", 3_600),
        ("2030-01-31T09:00Z", 3_600),
        (datetime(2030, 1, 31, 9, tzinfo=UTC), 3_600),
        (datetime(2020, 1, 1, tzinfo=UTC), 0),
    ],
)
def test_times_are_parsed_in_many_formats(text: object, seconds: float) -> None:
    assert seconds_of(text, "after", NOW_S) == seconds  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("text", "error", "why"),
    [
        (-1, ValueError, "after is -1; it must be 0 or more"),
        ("nan", ValueError, "not a time"),
        (float("inf"), ValueError, "0 or more"),
        ("5 months", ValueError, "not a time"),
        ("2030-01-31 09.30+01:00", ValueError, "not a time"),
        ("2030-01-31T09:30.15Z", ValueError, "not a time"),
        ("2030-1-31T09:30Z", ValueError, "not a time"),
        ("5m30", ValueError, "not a time"),
        ("2030-01-31T09:00", ValueError, "no time zone"),
        (datetime(2030, 1, 31, 9), ValueError, "no time zone"),  # noqa: DTZ001 - invalid on purpose
        (True, TypeError, "not bool"),
        (None, TypeError, "not NoneType"),
    ],
)
def test_an_invalid_time_is_refused(text: object, error: type[Exception], why: str) -> None:
    with pytest.raises(error, match=why):
        seconds_of(text, "after")  # type: ignore[arg-type] # invalid on purpose


@pytest.mark.parametrize("text", ["6M", " 1.5 M 2d"])
def test_a_duration_that_may_mean_months_is_refused(text: str) -> None:
    for parse in (seconds_of, duration_of):
        with pytest.raises(ValueError, match="write minutes as 6m, and months in days, as 180d"):
            parse(text, "keep")


@pytest.mark.parametrize(
    ("at_ms", "text"),
    [
        (1_896_080_400_999, "2030-01-31 09:00:00Z"),
        (10**15, "after the year 9999"),
        (10**21, "after the year 9999"),
        (10**400, "after the year 9999"),
        (-(10**21), "before the year 1"),
    ],
)
def test_a_time_is_shown_even_if_it_is_out_of_range(at_ms: int, text: str) -> None:
    assert utc(at_ms) == text


@pytest.mark.parametrize(
    "option", ["keep", "timeout", "deadline", "every", "repeat_ms", "repeat_cap_ms"]
)
def test_the_options_of_a_function_cannot_be_dates(option: str) -> None:
    with pytest.raises(ValueError, match=f"{option} is a date"):

        @ritornello.App().function(**{option: "2901-01-31T09:00Z"})
        async def report() -> None: ...


@pytest.mark.live
async def test_an_age_never_selects_younger_sessions(ritornello_server: LocalServer) -> None:
    async with ritornello.Client(ritornello_server.url) as client:
        await client.new("ages", "x", after=0)
        assert [one async for one in client.list("ages", older_than=timedelta.max)] == []
        with pytest.raises(TypeError, match="older_than is a date"):
            await anext(client.list("ages", older_than=datetime(2020, 1, 1, tzinfo=UTC)))


@pytest.mark.live
def test_a_past_date_does_not_delete_large_values_at_once(ritornello_server: LocalServer) -> None:
    with pytest.raises(ValueError, match="keep is a date"):
        ritornello.sync.App(ritornello_server.url).clean_large_values("2020-01-01T00:00Z")


@pytest.mark.live
@pytest.mark.parametrize("option", ["keep", "every"])
async def test_a_worker_names_at_its_start_a_time_that_is_too_long(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture, option: str
) -> None:
    app = ritornello.App(ritornello_server.url)

    @app.function(keep="3650d")
    async def bill() -> None: ...

    @app.function(**{option: "3651d"})
    async def archive() -> None: ...

    async with working(app), asyncio.timeout(60):
        await until(lambda: "allows only" in caplog.text)
    assert f'archive has {option}="3651d", but the cluster allows only 3650d' in caplog.text
    assert "bill" not in caplog.text


@pytest.mark.parametrize(
    ("name", "value"), [("connect_s", inf), ("silence_s", inf), ("backoff_max_s", nan)]
)
def test_options_with_which_a_client_could_not_connect_are_refused(name: str, value: float) -> None:
    with pytest.raises(ValueError, match=name):
        ritornello.Options(**{name: value})

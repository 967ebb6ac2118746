"""The console reads durations as the server does."""

from typing import TYPE_CHECKING

import pytest

from ritornello_api.schemas.times import duration_ms
from tests.api.servers import Running

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

TEXTS = [
    "90",
    ".5",
    "5m",
    "1h 30 min",
    "2 days",
    ".5h",
    "1m30s500ms",
    "5 months",
    "1h30",
    "2 sheep",
    "1H30M",
    "5M30S",
    " 2  Days ",
    "1 week 2 hours",
    "90 Seconds",
    "1.5min",
    "1,5h",
    "-5m",
    "20300131",
]


async def test_the_console_and_the_server_read_the_same_durations(
    page: Page, running: Running
) -> None:
    await page.goto(running.url)
    parse = """async (all) => {
        const { parseDuration } = await import("/console/app/time.js")
        return all.map(parseDuration)
    }"""
    assert await page.evaluate(parse, TEXTS) == [duration_ms(one) for one in TEXTS]
    assert await page.evaluate(parse, ["6M", "1M 2d", "999999999w"]) == [None] * 3
    ahead = """async (hours) => {
        const { now, relative } = await import("/console/app/time.js")
        return hours.map((one) => relative(now() + one * 3_600_000 - 2000))
    }"""
    assert await page.evaluate(ahead, [1, 24, 72]) == ["in 1 h", "in 24 h", "in 3 days"]

"""The events page while its tab is in the background."""

from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect
from tests.support.waiting import until

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

SHOW = """(shown) => {
    Object.defineProperty(document, "hidden", { value: !shown, configurable: true })
    document.dispatchEvent(new Event("visibilitychange"))
}"""


async def test_a_hidden_tab_has_no_event_stream_and_misses_no_event(
    page: Page, running: Running, caller: Client
) -> None:
    recent = running.front.recent_events
    await page.goto(f"{running.url}/#/events?kind=created")
    await expect(page.get_by_text("Live", exact=True)).to_be_visible()
    for key in ("order-1", "order-2"):
        await page.evaluate(SHOW, 0)
        await until(lambda: not recent.followers)
        await caller.stored(7, key=key)
        await page.evaluate(SHOW, 1)
        await expect(page.get_by_role("link", name=key)).to_be_visible()
    await expect(page.get_by_role("link", name="order-")).to_have_count(2)

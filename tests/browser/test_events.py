"""The console's events page, while new events arrive."""

from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


async def test_typed_text_stays_while_events_arrive(
    page: Page, running: Running, caller: Client
) -> None:
    await page.goto(f"{running.url}/#/events")
    await expect(page.get_by_text("Live", exact=True)).to_be_visible()
    field = page.get_by_label("Theme")
    await field.press_sequentially("shi")
    await caller.stored(7, key="order-1")
    await expect(page.get_by_role("link", name="order-1").first).to_be_visible()
    await field.press_sequentially("p")
    await expect(field).to_have_value("ship")

"""Find and list sessions in the console."""

from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


async def test_the_search_finds_parts_of_keys_newest_first(
    page: "Page", running: Running, caller: Client
) -> None:
    for theme, key in ((8, "order-2"), (7, "order-3"), (8, "invoice-1"), (7, "reorder-4")):
        await caller.stored(theme, key=key)
    await page.goto(running.url)
    search = page.get_by_role("searchbox")
    await search.fill("ORDER")
    await search.press("Enter")
    rows = page.get_by_role("row")
    await expect(rows.get_by_role("rowheader")).to_contain_text(["reorder-4", "order-3", "order-2"])
    # Each filter has its name above its field.
    await expect(page.locator(".filters label").first).to_have_css("display", "flex")
    await search.fill("2")  # the id of order-3, and a part of the key order-2
    await search.press("Enter")
    await expect(rows.get_by_role("rowheader")).to_contain_text(["order-3", "order-2"])
    await search.fill("order-2")  # a whole key opens its session
    await search.press("Enter")
    await expect(page.get_by_role("heading", name="order-2")).to_be_visible()

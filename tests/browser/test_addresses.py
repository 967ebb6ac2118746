"""The console's addresses, and its start in a browser that forbids pages to store data."""

from typing import TYPE_CHECKING

import pytest

from tests.api.servers import Running
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

BLOCKED = """Object.defineProperty(window, "localStorage", {
    get() { throw new DOMException("access is denied", "SecurityError") }
})"""


async def test_unknown_addresses_and_blocked_storage(page: "Page", running: Running) -> None:
    await page.add_init_script(BLOCKED)
    for place in ("nonsense", "constructor", "themes/ship/nonsense", "events/1"):
        await page.goto(f"{running.url}/#/{place}")
        await expect(page.get_by_text("There is no such page")).to_be_visible()
    await page.get_by_role("link", name="Go to the overview").click()
    await expect(page.get_by_role("heading", name="All is well")).to_be_visible()
    await page.get_by_label("Exact times").check()
    await expect(page.get_by_label("Exact times")).to_be_checked()

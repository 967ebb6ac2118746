"""The console's addresses, and its start in a browser that forbids pages to store data."""

from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

BLOCKED = """Object.defineProperty(window, "localStorage", {
    get() { throw new DOMException("access is denied", "SecurityError") }
})"""


async def test_unknown_addresses_and_blocked_storage(page: Page, running: Running) -> None:
    await page.add_init_script(BLOCKED)
    for place in ("nonsense", "constructor", "themes/ship/nonsense", "events/1"):
        await page.goto(f"{running.url}/#/{place}")
        await expect(page.get_by_text("There is no such page")).to_be_visible()
    await page.get_by_role("link", name="Go to the overview").click()
    await expect(page.get_by_role("heading", name="All is well")).to_be_visible()
    await page.get_by_label("Exact times").check()
    await expect(page.get_by_label("Exact times")).to_be_checked()


async def test_a_mistyped_filter_of_runs_is_named(
    page: Page, running: Running, caller: Client
) -> None:
    await caller.post("/v1/functions/ship/runs")
    open_runs = page.get_by_role("region", name="Open runs")
    await page.goto(f"{running.url}/#/runs?function=shp")
    await expect(open_runs).to_contain_text("No such function: shp")
    await page.goto(f"{running.url}/#/runs?function=ship&phase=parked")
    await expect(open_runs).to_contain_text("No open run matches")

    await page.goto(f"{running.url}/#/runs?function=ship&phase=parkd")
    for phase in ("parked", "returned"):
        await expect(page.get_by_role("alert").first).to_contain_text(phase)

"""The console changes many sessions at once, even if some were removed meanwhile."""

from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


async def test_remove_all_removes_the_matching_sessions_and_skips_missing_ones(
    page: "Page", running: Running, caller: Client
) -> None:
    for number in range(120):
        await caller.stored(7, key=f"order-{number}")
    other = await caller.stored(7, key="invoice-1")
    await page.goto(f"{running.url}/#/sessions?theme=7&phase=ready&key_prefix=order-")
    await page.get_by_role("button", name="Remove all").click()
    await expect(page.get_by_role("button", name="Remove 120")).to_be_visible()
    for number in (1, 60, 119):
        await caller.delete(f"/v1/themes/7/keys/order-{number}")
    await page.get_by_role("button", name="Remove 120").click()
    await expect(page.get_by_text("117 of 120 removed")).to_be_visible()
    await expect(page.get_by_text("3 skipped")).to_be_visible()
    left = (await caller.get("/v1/themes/7/sessions")).json["sessions"]
    assert [one["id"] for one in left] == [other]

"""The console changes many sessions or runs at once, and only those that it has counted."""

from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.checks import declared
from tests.browser.expecting import expect
from tests.sdk.functions.working import working
from tests.support.waiting import until

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


async def test_remove_all_removes_the_matching_sessions_and_skips_missing_ones(
    page: Page, running: Running, caller: Client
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


async def test_cancel_and_erase_leave_other_groups_and_newer_runs(
    page: Page, running: Running, app: ritornello.App
) -> None:
    @app.function
    async def remind() -> None: ...

    async def phases() -> dict[str | None, str]:
        return {run.key: run.phase async for run in app.runs("remind")}

    async with working(app):
        await declared(running, "remind")
    for key, group in (("a", "customer-7"), ("b", "customer-7"), ("other", "customer-70")):
        await remind.start(key=key, group=group, after="1d")

    dialog = page.get_by_role("dialog")
    await page.goto(f"{running.url}/#/runs?function=remind&group=customer-7")
    await page.get_by_role("button", name="Cancel these 2").click()
    await expect(dialog.get_by_role("definition")).to_have_text(["remind", "customer-7", "open"])
    await expect(dialog.get_by_role("button", name="Cancel 2")).to_be_visible()
    counted_ms = running.front.gateway.time_ms
    await until(lambda: running.front.gateway.time_ms > counted_ms)
    await remind.start(key="newer", group="customer-7", after="1d")
    await dialog.get_by_role("button", name="Cancel 2").click()
    await expect(dialog).to_contain_text("2 of 2 cancelled")
    left = {"other": "planned", "newer": "planned"}
    assert await phases() == left | {"a": "cancelled", "b": "cancelled"}

    await dialog.get_by_role("button", name="Close").click()
    await page.get_by_label("Ended runs").get_by_role("button", name="Erase these 2").click()
    await expect(dialog.get_by_role("definition")).to_have_text(["remind", "customer-7", "ended"])
    await dialog.get_by_label("Type erase to confirm").fill("erase")
    await page.keyboard.press("Enter")
    await expect(dialog).to_contain_text("2 of 2 erased")
    assert await phases() == left

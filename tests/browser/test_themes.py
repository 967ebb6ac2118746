"""The console's pages about themes, and its first page on a phone."""

import re
from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page, Route

pytestmark = pytest.mark.needs("chromium")

MINUTE_MS = 60_000
CUT_OFF = """() => [...document.querySelectorAll(".scroll, .warnings li")]
    .filter((one) => one.scrollWidth > one.clientWidth).length"""


async def test_themes_show_a_missing_worker_and_the_limit_of_failures(
    page: "Page", running: Running, caller: Client
) -> None:
    async def two_minutes_later(route: "Route") -> None:
        answer = await route.fetch()
        due = re.compile(r'(?<="oldest_due_ms":)\d+')
        text = due.sub(lambda found: str(int(found[0]) - 2 * MINUTE_MS), await answer.text())
        await route.fulfill(response=answer, body=text)

    await caller.stored("ship", key="order-1")
    await caller.patch("/v1/themes/pay/policy", json={"max_attempts": 5})
    await page.route("**/v1/themes?*", two_minutes_later)
    await page.goto(f"{running.url}/#/themes")
    await expect(page.get_by_role("row", name="ship")).to_contain_text("no worker")
    await expect(page.get_by_text("no worker")).to_have_count(1)
    for theme, limit in (("ship", "no limit"), ("pay", "5")):
        await page.goto(f"{running.url}/#/themes/{theme}")
        await expect(page.locator("dt[title=max_attempts] + dd")).to_have_text(limit)

    session = (await caller.post("/v1/themes/ship/keys/order-1/acquire")).json
    headers = {"Ritornello-Epoch": str(session["epoch"])}
    reason = "https://carrier.example.org/" + "labels/" * 9
    await caller.post(f"/v1/themes/ship/keys/order-1/park?reason={reason}", headers=headers)
    await page.set_viewport_size({"width": 360, "height": 700})
    await page.goto(f"{running.url}/#/")
    await expect(page.get_by_text(reason)).to_be_visible(timeout=20_000)
    await expect(page.get_by_role("cell", name="leader")).to_be_visible()
    assert await page.evaluate(CUT_OFF) == 0

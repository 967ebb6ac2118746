"""The console's pages about themes, and its first page on a phone."""

import re
from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client, client
from tests.api.in_memory import in_memory
from tests.api.servers import Running
from tests.browser.checks import CUT_OFF
from tests.browser.expecting import expect
from tests.support.waiting import until

if TYPE_CHECKING:
    from playwright.async_api import Page, Route

pytestmark = pytest.mark.needs("chromium")

MINUTE_MS = 60_000


async def test_a_rate_limit_does_not_hide_a_missing_worker(
    page: Page, running: Running, caller: Client
) -> None:
    async def ninety_seconds_later(route: Route) -> None:
        answer = await route.fetch()
        times = re.compile(r'("(?:oldest_due|paced_until)_ms":)(\d+)')
        text = times.sub(lambda found: f"{found[1]}{int(found[2]) - 90_000}", await answer.text())
        await route.fulfill(response=answer, body=text)

    for theme in ("ship", "pay"):
        await caller.patch(f"/v1/themes/{theme}/policy", json={"max_starts_per_minute": 1})
        await caller.stored(theme, key="order-1")
        await caller.stored(theme, key="order-2")
    # A worker has used up the rate limit of `pay` for a minute.
    (session,) = (await caller.post("/v1/acquire?themes=pay")).json["sessions"]
    await caller.delete(f"/v1/sessions/{session['id']}", epoch=session["epoch"])

    await page.route("**/v1/themes?*", ninety_seconds_later)
    await page.goto(f"{running.url}/#/themes")
    await expect(page.get_by_role("row", name="ship")).to_contain_text("no worker")
    await expect(page.get_by_text("no worker")).to_have_count(1)


async def test_themes_show_a_missing_worker_and_the_limit_of_failures(
    page: Page, running: Running, caller: Client
) -> None:
    async def two_minutes_later(route: Route) -> None:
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
    for theme, limit in (("ship", "no limit"), ("pay", re.compile("^5 set manually"))):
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


async def test_a_stall_leads_to_the_session_that_others_wait_for(page: Page) -> None:
    async with in_memory() as node, client(node) as http:
        await until(lambda: node.front.activity.is_counting)
        await http.patch("/v1/themes/ship/policy", json={"in_order": 1, "lease_ms": 3_600_000})
        for number in range(20):
            await http.post(f"/v1/themes/ship/sessions?repeat_after=0&group=ada&key=order-{number}")
        await http.post("/v1/acquire?themes=ship", headers={"Ritornello-Consumer": "packer-1"})
        await node.front.activity.stalls.check()
        await node.advance(16 * 60)

        warning = page.get_by_role("listitem").filter(
            has_text="Work of ship has stalled for 16 min"
        )
        for view in ("", "themes/ship"):
            await page.goto(f"{node.url}/#/{view}")
            await expect(warning).to_contain_text("makes no progress at the consumer packer-1")
        await warning.get_by_role("link", name="See why").click()
        await expect(page.get_by_role("heading", name="order-0")).to_be_visible()

        await page.goto(f"{node.url}/#/themes")
        await expect(page.get_by_role("rowheader", name="ship")).to_contain_text("stalled")

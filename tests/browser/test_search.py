"""Find sessions and runs in the console."""

from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.checks import declared
from tests.browser.expecting import expect
from tests.sdk.functions.working import parked, working

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


async def test_the_search_finds_parts_of_keys_newest_first(
    page: Page, running: Running, caller: Client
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


async def test_the_search_finds_arguments_once_and_changes_only_exact_matches(
    page: Page, running: Running
) -> None:
    app = ritornello.App(running.url, secrets="ab" * 32)

    @app.function(max_attempts=1)
    async def invoice(order: int) -> None:
        if order > 1:
            raise KeyError(order)

    @app.function(sealed=True)
    async def pay(order: int) -> None: ...

    async with working(app):
        await declared(running, "pay")
        for order, group in ((7, "customer-7"), (70, "customer-70")):
            await parked(app, await invoice.start(order, group=group))
        await (await invoice.start(1)).result()
        await (await pay.start(1)).result()

    asked: list[str] = []
    page.on("request", lambda one: "argument=" in one.url and asked.append(one.url))
    await page.clock.install()
    await page.goto(f"{running.url}/#/sessions?find=1")  # also the id of invoice(7)
    found = page.get_by_label("By argument")
    await expect(found.get_by_role("link")).to_have_text(["invoice(1)"])
    await expect(found).to_contain_text("1 ended run whose arguments are sealed, of pay")
    await expect(found).to_contain_text("No open run was found")
    await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    await page.clock.fast_forward("01:00")

    await page.get_by_role("searchbox").fill("customer-7")
    await page.get_by_role("searchbox").press("Enter")
    await expect(page.get_by_role("heading", name="by key, group or id 2")).to_be_visible()
    await expect(page.get_by_role("button", name="these")).to_have_count(0)
    assert len([one for one in asked if "argument=1" in one]) == 2  # open and ended runs
    await page.get_by_role("link", name="group", exact=True).click()
    await expect(page.get_by_role("button", name="Erase this run")).to_be_visible()

    await page.goto(f"{running.url}/#/functions/pay")
    await expect(page.locator("div.title")).to_contain_text("sealed")
    await expect(page.get_by_role("button", name="Start a run")).to_have_count(0)


async def test_beside_functions_the_search_finds_sessions_and_shows_runs_as_runs(
    page: Page, running: Running, app: ritornello.App, caller: Client
) -> None:
    @app.function
    async def invoice() -> None: ...

    async with working(app):
        await declared(running, "invoice")
        await (await invoice.start(key="order-1")).result()
    await caller.new(7, query="?key=order-22&group=acme&repeat_after=0")

    await page.goto(running.url)
    sessions, runs = (page.locator(f"table.{kind} tbody tr") for kind in ("sessions", "runs"))
    for text, session_count, run_count in (("acme", 1, 0), ("order-1", 0, 1), ("ORDER", 1, 1)):
        await page.get_by_role("searchbox").fill(text)
        await page.get_by_role("searchbox").press("Enter")
        await expect(page.get_by_role("heading", name=f"argument {text}")).to_be_visible()
        await expect(sessions).to_have_count(session_count)
        await expect(runs).to_have_count(run_count)
    await expect(sessions).to_contain_text("order-22")
    await expect(runs).to_contain_text("returned")

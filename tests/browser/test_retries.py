"""The console tells retries from scheduled work, and shows why sessions fail."""

import json
from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect
from tests.browser.sessions import stored

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

BUG = "KeyError at notify.py:41"
OTHER_BUG = "KeyError at notify.py:57"
TRACEBACK = 'File "app.py", line 9, in send\nFile "notify.py", line 41, in <img src=x>'
ERROR = {"traceback": TRACEBACK, "worker": "<b>web-1</b>", "attempt": 1, "reason": BUG}


async def test_only_failed_sessions_are_retrying(
    page: Page, running: Running, caller: Client
) -> None:
    for reason in (OTHER_BUG, BUG, BUG):
        await stored(caller, reason)
    await stored(caller, "", "requested")
    later = await stored(caller, "it continues later: 429", "shutdown")
    await caller.patch("/v1/themes/mail/policy", json={"max_attempts": 1})
    for reason in ("no user 7", "no user 8", OTHER_BUG):
        await stored(caller, reason)

    await page.goto(running.url)
    await expect(page.get_by_text("3 retrying, 2 for later, 3 parked")).to_be_visible()
    parked = page.get_by_role("region", name="Why sessions of mail are parked").get_by_role("link")
    await expect(parked).to_have_text(["2no user …", f"1{OTHER_BUG}"])
    reasons = page.get_by_role("region", name="Why sessions are retried").get_by_role("link")
    await expect(reasons).to_have_text([f"2mail: {BUG}", f"1mail: {OTHER_BUG}"])
    await reasons.first.click()
    await expect(page.get_by_role("cell", name=BUG)).to_have_count(2)

    await page.goto(f"{running.url}/#/themes/mail")
    await expect(reasons).to_have_count(2)
    await page.get_by_role("link", name="3 retrying").click()
    await page.get_by_role("button", name="Bring forward all…").click()
    await expect(page.get_by_role("dialog")).to_contain_text("3 sessions")

    await page.goto(f"{running.url}/#/sessions/{later}")
    await expect(page.locator(".why")).to_contain_text("Its handler has postponed it")
    await expect(page.get_by_text("Postponed by its handler")).to_be_visible()
    await expect(page.get_by_role("main")).not_to_contain_text("shut down")


async def test_filters_and_counts_use_the_error_that_a_row_shows(
    page: Page, running: Running, caller: Client
) -> None:
    failing, sound = await stored(caller, BUG), await stored(caller, "", "requested")
    for session in (failing, sound):
        await page.goto(f"{running.url}/#/sessions/{session}")
        await page.get_by_role("button", name="Park…").click()
        await page.get_by_role("button", name="Park", exact=True).click()
        await expect(page.locator(".why")).to_contain_text("by hand")

    for query, session, error in (
        ("reason=keyerror", failing, BUG),
        ("failed=false", sound, "parked by hand"),
        ("failed=true", failing, BUG),
        ("reason=by+hand", sound, "parked by hand"),
    ):
        await page.goto(f"{running.url}/#/sessions?phase=parked&{query}")
        await expect(page.get_by_role("rowheader")).to_contain_text([session])
        await expect(page.get_by_role("rowheader")).to_have_count(1)
        await expect(page.get_by_role("cell", name=error)).to_be_visible()

    async with ritornello.Client(running.url) as client:
        assert await client.count_sessions("mail") == {BUG: 1, "parked by hand": 1}
        assert await client.count_sessions("mail", reason=BUG) == {BUG: 1}


async def test_a_stored_traceback_is_shown_as_text(
    page: Page, running: Running, caller: Client
) -> None:
    async def show(reason: str, error: str) -> None:
        session = await stored(caller, reason, error=error)
        async with page.expect_response(f"**/{session}/values"):
            await page.goto(f"{running.url}/#/sessions/{session}")

    await show(BUG, json.dumps(ERROR))
    await expect(page.get_by_label("Traceback")).to_have_text(TRACEBACK)
    await expect(page.get_by_text("of attempt 1 on the worker <b>web-1</b>")).to_be_visible()

    await show(OTHER_BUG, json.dumps(ERROR))
    await expect(page.get_by_text(f"for another error: {BUG}")).to_be_visible()
    await expect(page.get_by_label("Traceback")).to_be_hidden()

    await show(BUG, json.dumps(ERROR | {"worker": {"type": "img"}, "attempt": [1]}))
    await expect(page.locator(".error-text summary")).to_have_text("Traceback")
    for malformed in ("", "{", "null", '{"traceback": {"type": "img"}}'):
        await show("OSError at notify.py:9", malformed)
        await expect(page.get_by_text("The worker's log has more details")).to_be_visible()
        await expect(page.get_by_label("Traceback")).to_have_count(0)


async def test_an_error_leads_to_the_traceback_of_an_example(
    page: Page, running: Running, caller: Client
) -> None:
    await caller.patch("/v1/themes/mail/policy", json={"max_attempts": 1})
    for _ in range(5):
        await stored(caller, BUG)
    example = await stored(caller, BUG, error=json.dumps(ERROR))
    for _ in range(5):
        newest = await stored(caller, BUG)

    await page.goto(running.url)
    card = page.get_by_role("listitem").filter(has_text=BUG)
    await card.get_by_text(f"Traceback of an example, {example}").click()
    await expect(card.get_by_label("Traceback")).to_be_visible()
    await expect(card.get_by_label("Traceback")).to_have_text(TRACEBACK)

    await page.goto(f"{running.url}/#/sessions/{newest}")
    await expect(page.locator(".error-text").get_by_label("Traceback")).to_have_text(TRACEBACK)
    await page.get_by_role("link", name=f"Show {example}").click()
    await expect(page.get_by_text("of attempt 1 on the worker")).to_be_visible()

"""The console offers only actions that the token allows."""

import re
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import client
from tests.api.security.files import entry
from tests.api.servers import server
from tests.browser.expecting import expect
from tests.browser.sessions import parked, parked_ids

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

READER, ADMIN = "rit_" + "r" * 43, "rit_" + "a" * 43
OPERATOR = "rit_" + "o" * 43


async def test_a_reader_sees_no_button_to_remove_a_session(tmp_path: Path, page: Page) -> None:
    tokens = entry(READER, "reader", '["read"]') + entry(ADMIN, "admin", '["admin"]')
    async with server(tmp_path, tokens=tokens) as running:
        async with client(running, token=ADMIN) as admin:
            session = await admin.stored(key="order-1", data=b'{"address": "<i>1</i> Main Street"}')
        await page.goto(f"{running.url}/#/sessions/{session}")
        for token, count in ((READER, 0), (ADMIN, 1)):
            await page.get_by_label("Token").fill(token)
            await page.get_by_role("button", name="Sign in").click()
            await expect(page.get_by_role("heading", name="order-1")).to_be_visible()
            await expect(page.get_by_text('"<i>1</i> Main Street"')).to_be_visible()
            await expect(page.get_by_role("button", name="Remove…")).to_have_count(count)
            await page.get_by_role("button", name="Sign out").click()


async def test_a_token_for_one_theme_sees_and_changes_no_other(tmp_path: Path, page: Page) -> None:
    tokens = entry(OPERATOR, "mailer", '["operate"]', 'themes = ["mail"]')
    tokens += entry(READER, "reader", '["read"]') + entry(ADMIN, "admin", '["admin"]')
    main = page.get_by_role("main")
    async with server(tmp_path, tokens=tokens) as running, client(running, token=ADMIN) as admin:
        await parked(admin, "no such address")
        other = await parked(admin, "no such account", theme="payroll")
        await page.goto(f"{running.url}/#/sessions?phase=parked")
        await page.get_by_label("Token").fill(READER)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("rowheader")).to_have_count(2)
        await expect(main.get_by_role("button")).to_have_count(0)
        await page.get_by_role("button", name="Sign out").click()
        await page.get_by_label("Token").fill(OPERATOR)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("rowheader")).to_have_count(1)

        for view, text in (
            ("", "no such address"),
            ("themes", "mail"),
            ("events", "parked"),
            ("sessions?find=payroll/1", "No session matches"),
            ("themes/mail", "Policy"),
        ):
            await page.goto(f"{running.url}/#/{view}")
            await expect(main.get_by_text(text, exact=True).last).to_be_visible()
            await expect(main).not_to_contain_text(re.compile("payroll(?!/)|account"))
            await expect(page.locator(".failure, .stale")).to_have_count(0)
        await expect(main.get_by_role("button")).to_have_count(0)  # Pause and policies need admin
        await page.goto(f"{running.url}/#/themes/payroll")
        await expect(page.locator(".failure")).to_be_visible()

        await page.goto(f"{running.url}/#/sessions?phase=parked")
        await page.get_by_role("button", name="Remove all").click()
        await page.get_by_role("button", name="Remove 1").click()
        await expect(page.get_by_role("dialog")).to_contain_text("1 of 1 removed")
        assert await parked_ids(admin) == [other]

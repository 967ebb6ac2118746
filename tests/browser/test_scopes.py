"""The console offers only actions that the token allows."""

from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import client
from tests.api.security.files import entry
from tests.api.servers import server
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

READER, ADMIN = "rit_" + "r" * 43, "rit_" + "a" * 43


async def test_a_reader_sees_no_button_to_remove_a_session(tmp_path: Path, page: "Page") -> None:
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

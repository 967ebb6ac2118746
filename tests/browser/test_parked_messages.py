"""The page of parked messages."""

from base64 import b64decode
from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client
from tests.api.parked import park, parked_data
from tests.api.servers import Running
from tests.browser.checks import TOO_WIDE
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


async def test_the_warning_leads_to_messages_to_read_resend_and_delete(
    page: Page, running: Running, caller: Client
) -> None:
    await park(caller, b"<b>paid</b>", b"moved", b"spam")
    await park(caller, b"other", theme="mail")
    await page.goto(running.url)
    warning = page.get_by_role("listitem").filter(has_text="3 messages to chat are parked")
    await warning.get_by_role("link", name="Show them").click()
    rows = page.get_by_role("listitem").filter(has_text="said to")
    await expect(rows).to_have_count(3)
    dialog = page.get_by_role("dialog")

    await rows.first.get_by_role("button", name="Read").click()
    await expect(dialog).to_contain_text("<b>paid</b>")
    await dialog.get_by_role("button", name="Close").click()

    await rows.first.get_by_role("button", name="Send again…").click()
    await dialog.get_by_role("button", name="Send again").click()
    await expect(dialog).to_contain_text("stays parked")
    await dialog.get_by_role("button", name="Create it if missing").click()
    await dialog.get_by_label("Data of the new session").fill('["é"]')
    await dialog.get_by_role("button", name="Send again").click()
    await expect(rows).to_have_count(2)
    ann = (await caller.get("/v1/themes/chat/keys/ann")).json
    assert b64decode(ann["chunks"][0]).decode() == '["é"]'
    assert b64decode(ann["messages"][0]["data"]) == b"<b>paid</b>"

    bob = await caller.stored(key="bob")
    await rows.first.get_by_role("button", name="Send again…").click()
    await dialog.get_by_label("Theme or function").fill("7")
    await dialog.get_by_label("Key").fill("bob")
    await dialog.get_by_role("button", name="Send again").click()
    await expect(rows).to_have_count(1)
    assert len((await caller.get(f"/v1/sessions/{bob}")).json["messages"]) == 1

    await page.set_viewport_size({"width": 360, "height": 700})
    assert not await page.evaluate(TOO_WIDE)
    await rows.get_by_role("button", name="Delete…").click()
    await expect(dialog).to_contain_text("chat/ann")
    await dialog.get_by_role("button", name="Delete").click()
    await expect(page.get_by_text("No parked messages")).to_be_visible()
    assert await parked_data(caller) == [b"other"]

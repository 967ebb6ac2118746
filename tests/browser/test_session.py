"""The console's page about one session."""

import re
from base64 import b64decode
from contextlib import suppress
from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect
from tests.sdk.functions.working import stored, working

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


class Declined(Exception): ...


async def test_the_page_says_that_a_session_waits_for_its_group(
    page: Page, running: Running, caller: Client
) -> None:
    await caller.patch("/v1/themes/7/policy", json={"max_active_per_group": 1})
    for number in range(2):
        await caller.new(7, query=f"?key=order-{number}&group=acme&repeat_after=0")
    await caller.post("/v1/acquire?themes=7")
    await page.goto(f"{running.url}/#/themes/7/keys/order-1")
    await expect(page.get_by_text("It is waiting for others in its group acme")).to_be_visible()

    # A rate limit that is not reached holds nothing back.
    await caller.patch("/v1/themes/8/policy", json={"max_starts_per_minute": 1})
    await caller.new(8, query="?key=free&repeat_after=0")
    await page.goto(f"{running.url}/#/themes/8/keys/free")
    await expect(page.get_by_text("No worker is consuming from")).to_be_visible()


async def test_the_page_shows_an_error_that_the_function_caught(
    page: Page, running: Running, app: ritornello.App
) -> None:
    def charge() -> None:
        raise Declined("no funds")

    @app.function(final=Declined)
    async def sell() -> None:
        with suppress(Declined):
            await app.step(charge)
        await app.sleep("1h")

    async with working(app):
        await stored(app, await sell.start(key="order-1"))
    await page.goto(f"{running.url}/#/themes/sell/keys/order-1")
    await expect(page.get_by_text("Declined: no funds")).to_be_visible()


async def test_a_refusal_is_shown_in_the_dialog(
    page: Page, running: Running, caller: Client
) -> None:
    await caller.stored(7, key="order-1")
    await page.goto(f"{running.url}/#/themes/7/keys/order-1")
    await page.get_by_role("button", name="Send a message…").click()
    dialog = page.get_by_role("dialog")
    send = dialog.get_by_role("button", name="Send")
    await dialog.get_by_label("Name").fill("paid")
    await dialog.get_by_label("Content").fill("yes")
    refusal = {"code": "limit", "detail": "it has too many messages"}
    await page.route("**/send", lambda route: route.fulfill(status=409, json=refusal))
    await send.click()
    # While the dialog is open, screen readers read only its content.
    await expect(dialog.get_by_text("It has too many messages.")).to_be_visible()
    await expect(send).to_be_focused()
    await page.unroute("**/send")
    await send.click()
    await expect(dialog).to_be_hidden()
    (message,) = (await caller.get("/v1/themes/7/keys/order-1")).json["messages"]
    assert b64decode(message["data"]) == b"yes"


@pytest.mark.parametrize(
    ("verb", "meanwhile", "shown"),
    [
        ("Remove", "finish", "Finished"),
        ("Remove", "send", "number 1"),
        ("Remove", "acquire", "is working on it"),
        ("Park", "acquire", "is working on it"),
        ("Postpone", "send", "number 1"),
    ],
)
async def test_a_dialog_does_not_act_on_a_session_that_has_changed(
    page: Page, running: Running, caller: Client, verb: str, meanwhile: str, shown: str
) -> None:
    session = await caller.stored(7, key="order-1")
    path = f"/v1/sessions/{session}"
    await caller.post(f"{path}/send?name=paid")
    await page.goto(f"{running.url}/#/sessions/{session}")
    await page.get_by_role("button", name=f"{verb}…").click()
    dialog = page.get_by_role("dialog")
    if verb == "Remove":
        await expect(dialog).to_contain_text("Its data is deleted, with 1 pending message.")

    if meanwhile == "send":
        await caller.post(f"{path}/send?name=paid")
    else:
        epoch = (await caller.post(f"{path}/acquire")).json["epoch"]
        if meanwhile == "finish":
            await caller.post(f"{path}/finish?handled=1", b"charged", epoch=epoch)
    await expect(page.get_by_text(shown).first).to_be_attached()
    revision = (await caller.get(path)).json["revision"]

    await dialog.get_by_role("button", name=verb).click()
    await expect(dialog).to_contain_text("It has changed meanwhile")
    assert (await caller.get(path)).json["revision"] == revision


async def test_a_cancelled_job_can_only_be_removed_from_its_worker(
    page: Page, running: Running, caller: Client
) -> None:
    session = (await caller.post("/v1/themes/7/sessions?hold=true")).json["id"]
    await caller.post(f"/v1/sessions/{session}/cancel")
    await page.goto(f"{running.url}/#/sessions/{session}")
    await expect(page.get_by_role("button", name="Remove…")).to_be_visible()
    await expect(page.get_by_text(re.compile(r"Park…|Postpone…|its worker…"))).to_have_count(0)


async def test_the_removal_of_an_active_session_counts_late_messages(
    page: Page, running: Running, caller: Client
) -> None:
    session = (await caller.post("/v1/themes/7/sessions?hold=true")).json["id"]
    await page.goto(f"{running.url}/#/sessions/{session}")
    await page.get_by_role("button", name="Remove…").click()
    await caller.post(f"/v1/sessions/{session}/send?name=paid")
    await page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    await expect(page.get_by_text("was removed, with 1 pending message").first).to_be_visible()


async def test_removing_the_sessions_of_a_plain_theme_does_not_mention_undo_steps(
    page: Page, running: Running, caller: Client
) -> None:
    await caller.new(7, query="?repeat_after=3600")
    await page.goto(f"{running.url}/#/sessions?theme=7&phase=stored")
    await page.get_by_role("button", name="Remove all").click()
    await expect(page.get_by_role("button", name="Remove 1")).to_be_visible()
    await expect(page.get_by_role("dialog")).not_to_contain_text("undo steps")

"""The console of a team that has handlers, and no functions."""

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import pytest

from ritornello import App, Client, Finish
from tests.api.servers import Running
from tests.browser.expecting import expect
from tests.sdk.functions.working import working
from tests.support.waiting import until

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


@pytest.fixture
async def client(running: Running) -> AsyncIterator[Client]:
    async with Client(running.url) as connected:
        yield connected


async def confirm(page: Page, verb: str, warning: str) -> None:
    await page.get_by_role("button", name=f"{verb}…").click()
    dialog = page.get_by_role("dialog")
    await expect(dialog).to_contain_text(warning)
    await dialog.get_by_role("button", name=verb).click()
    await expect(dialog).to_be_hidden()


async def test_the_first_page_leads_to_a_bad_message(
    page: Page, running: Running, app: App, client: Client
) -> None:
    @app.handler("cart", repeat_ms=10)
    async def cart(_session):
        raise ValueError("no such book")

    await client.send(("cart", "ada"), "add", "?", start="[]")
    tabs = page.get_by_role("navigation").get_by_role("link")
    async with working(app):
        await page.goto(running.url)
        await expect(
            page.get_by_role("heading", name="Sessions of cart keep failing")
        ).to_be_visible()
        await expect(page.get_by_text("All is well")).to_be_hidden()
        await expect(tabs).to_have_text(["Now", "Themes", "Sessions", "Events"])
        await expect(page.get_by_role("region", name="Workers")).to_contain_text("cart")
        await page.get_by_role("link", name="See why").click()
        await expect(page.get_by_text("number 0, arrived")).to_be_visible()
        await expect(page.get_by_text("set that message aside")).to_be_visible()

    other = App(running.url)

    @other.function
    async def ship() -> None: ...

    async with working(other):
        await tabs.first.click()
        await expect(tabs).to_have_count(7)


async def test_an_invalid_message_is_set_aside(
    page: Page, running: Running, app: App, client: Client
) -> None:
    @app.handler("cart")
    async def cart(session):
        return sum(message.json(int) for message in session.receive())

    for amount in ("1", "?", "4"):
        await client.send(("cart", "ada"), "add", amount, start="")
    async with working(app):
        await page.goto(f"{running.url}/#/themes/cart/keys/ada")
        await expect(page.locator(".error-text")).to_contain_text("invalid message 1 ('add')")
        await page.get_by_role("button", name="Set aside…").nth(1).click()
        dialog = page.get_by_role("dialog")
        await expect(dialog).to_contain_text("Set message 1 (add) aside?")
        await dialog.get_by_role("button", name="Set aside and unpark").click()
        await expect(page.get_by_label("The result")).to_have_text("5")

    await page.goto(f"{running.url}/#/messages")
    await expect(page.get_by_role("main")).to_contain_text("add to cart/ada")


async def test_a_quiet_session_from_its_wait_to_its_history(
    page: Page, running: Running, app: App, client: Client
) -> None:
    await client.set_policy("cart", history="full")
    await client.send(("cart", "ada"), "add", "book", start="[]")
    session = await client.take(("cart", "ada"))
    session.receive()
    await session.store()

    await page.goto(f"{running.url}/#/themes/cart/keys/ada")
    await expect(page.get_by_text("Waiting for a message.")).to_be_visible()
    await expect(page.get_by_text("Deliveries")).to_be_visible()
    await confirm(page, "Bring forward", "delivered without messages")
    assert (await client.get(session.id)).phase == "ready"
    await expect(page.get_by_text("ready", exact=True)).to_be_visible()
    await confirm(page, "Park", "keeps its data")
    await client.unpark(session.id)

    @app.handler("cart")
    async def buy(_session):
        return Finish("bought", keep=0)

    async with working(app):
        await expect(page.get_by_text("ended", exact=True)).to_be_visible()
    await expect(page.get_by_label("The result")).to_have_text("bought")
    await expect(page.get_by_role("main")).not_to_contain_text("steps")
    await confirm(page, "Delete", "from the history")
    await expect(page.get_by_text("ada no longer exists")).to_be_visible()


async def test_an_active_session_is_changed_after_a_question(
    page: Page, running: Running, app: App, client: Client
) -> None:
    @app.handler("import")
    async def hang(_session):
        await asyncio.Event().wait()

    async with working(app):
        for verb in ("Postpone", "Park", "Remove"):
            await client.new("import", key=verb, after=0)
            await page.goto(f"{running.url}/#/themes/import/keys/{verb}")
            await expect(page.get_by_role("heading", name=verb)).to_be_visible()
            await expect(page.locator(".why")).to_contain_text("The worker ")
            await confirm(page, verb, "takes the session from its worker")
        assert [view.phase async for view in client.list("import")] == ["stored", "parked"]


async def test_a_job_gets_a_priority_and_is_cancelled(
    page: Page, running: Running, client: Client
) -> None:
    await client.set_policy("import", history="summary")
    session = await client.new("import", key="big")
    await page.goto(f"{running.url}/#/themes/import/keys/big")

    await page.get_by_role("button", name="Set priority…").click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Priority").fill("high")
    await expect(dialog.get_by_role("button", name="Set priority")).to_be_disabled()
    await dialog.get_by_label("Priority").fill(" 7")
    await dialog.get_by_role("button", name="Set priority").click()
    await expect(dialog).to_be_hidden()
    assert (await client.get(session.id)).priority == 7

    await confirm(page, "Cancel the job", "never runs again")
    await expect(page.locator(".why")).to_contain_text("Its worker was asked to stop")
    await until(lambda: session.is_cancelled)
    await session.remove()
    await expect(page.get_by_text("The history has no result")).to_be_visible()
    await expect(page.locator(".why")).to_contain_text("Cancelled")

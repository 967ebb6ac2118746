"""An operator reads the timeline of a run, and repairs it."""

import asyncio
import json
from typing import TYPE_CHECKING
from uuid import uuid4

import pytest

import ritornello
from tests.api.http.client import client as http_client
from tests.api.servers import Running
from tests.browser.expecting import expect
from tests.sdk.functions.working import parked, working

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


@pytest.mark.usefixtures("shown")
async def test_a_wrong_message_can_be_replaced(
    page: Page, running: Running, app: ritornello.App
) -> None:
    def book(payment: dict[str, int]) -> str:
        return f"booked {payment['cents']} cents"

    @app.function(max_attempts=1)
    async def collect() -> str:
        receipt = uuid4()
        payment = await app.receive("paid")
        return receipt and await app.step(book, payment)

    async with working(app):
        run = await collect.start(key="order-1")
        await collect.send("order-1", "paid", {"euros": 5})
        await parked(app, run)

        await page.goto(f"{running.url}/#/themes/collect/keys/order-1")
        failure = page.get_by_label("Last failure")
        await expect(failure).to_contain_text("Failed in the step book")
        await expect(failure.get_by_label("Traceback")).to_contain_text("payment['cents']")
        await expect(page.get_by_text("the variable receipt of collect comes from")).to_be_visible()

        received = page.get_by_role("listitem").filter(has_text="Received the message paid")
        await received.locator("summary").click()
        await expect(received).to_contain_text('"euros": 5')
        await received.get_by_role("button", name="Forget").click()
        await page.get_by_role("dialog").get_by_role("button", name="Forget").click()
        await expect(received).to_be_hidden()
        await expect(page.locator(".why")).to_have_text("Waiting for the message paid.")

        await page.get_by_role("button", name="Send paid…").click()
        dialog = page.get_by_role("dialog")
        content = dialog.get_by_label("Content")
        await expect(content).to_be_focused()  # the name is filled in
        await content.fill('{"cents": 500')
        await dialog.get_by_role("button", name="Send").click()
        await expect(dialog.get_by_text("Line 1, character 14")).to_be_visible()
        await content.fill('{"cents": 500}')
        await dialog.get_by_role("button", name="Send").click()
        await expect(page.get_by_label("Result")).to_have_text('"booked 500 cents"')


async def test_rewinding_a_hanging_run_starts_no_other_run_twice(
    page: Page, monkeypatch: pytest.MonkeyPatch, running: Running, app: ritornello.App
) -> None:
    monkeypatch.setattr("ritornello.functions.backend.slow_steps.SLOW_S", 0)
    done: list[str] = []
    children: list[str] = []

    async def do(name: str) -> None:
        done.append(name)
        if done == ["reserve", "charge", "print"]:
            await asyncio.Event().wait()

    @app.function
    async def pack() -> None:
        await app.receive("packed")

    @app.function
    async def ship() -> str:
        await app.step(do, "reserve")
        await app.step(do, "charge")
        children.append((await pack.start()).id)
        await app.step(do, "print")
        return "shipped"

    async with working(app):
        await ship.start(key="order-1")
        await page.goto(f"{running.url}/#/themes/ship/keys/order-1")
        await expect(page.get_by_text("pack.start")).to_be_visible()
        await expect(page.get_by_text("Running the step do")).to_be_visible()
        await page.locator(".waterfall summary").first.click()
        await page.get_by_role("button", name="Rewind to step 1").click()
        dialog = page.get_by_role("dialog")
        await expect(dialog.get_by_text("Its worker is told to stop")).to_be_visible()
        await expect(dialog.get_by_text("Executed again: do.")).to_be_visible()
        await expect(dialog.get_by_text("None is started twice")).to_be_visible()
        await expect(dialog.get_by_text("If their arguments change")).to_be_visible()
        await dialog.get_by_role("button", name="Rewind").click()
        await expect(page.get_by_text("shipped")).to_be_visible()
    assert done == ["reserve", "charge", "print", "charge", "print"]
    assert len(children) == 2
    assert len(set(children)) == 1


async def test_a_parent_shows_what_it_waits_for(
    page: Page, running: Running, app: ritornello.App
) -> None:
    @app.function
    async def pack(item: str, code: int) -> str:
        await app.receive("packed")
        return f"{item} {code}"

    @app.function
    async def order() -> None:
        child = await pack.start("<i>tea</i>", 12345678901234567890, key="box-1")
        async with asyncio.timeout(3600):  # so the journal gets the marker of format 6
            await child.result()
        await app.receive(["paid", "withdrawn"])
        await app.receive("called")

    async with working(app):
        parent = await order.start(key="order-1")
        await page.goto(f"{running.url}/#/themes/order/keys/order-1")
        why = page.locator(".why")
        await expect(why).to_contain_text("Waiting for <run box-1 of pack>, and resumes in 1 h")
        call = 'pack("<i>tea</i>", 12345678901234567890) box-1'
        await expect(page.locator(".child .what")).to_have_text(f"{call}waiting")

        await pack.send("box-1", "packed")
        await expect(why).to_have_text("Waiting for the message paid or withdrawn.")
        await expect(page.get_by_text("ritornello.ended")).to_be_hidden()
        await page.get_by_role("button", name="Send paid or withdrawn…").click()
        dialog = page.get_by_role("dialog")
        await expect(dialog.get_by_label("Name")).to_have_value("paid")
        await dialog.get_by_label("Name").fill("withdrawn")
        await dialog.get_by_role("button", name="Send").click()

        await expect(page.locator(".waterfall .what")).to_contain_text(
            [
                "pack.start",
                f"{call}returned",
                "pack.result",
                "Received the message withdrawn",
                "Waiting for the message called",
            ]
        )
        await page.get_by_role("link", name="box-1").click()
        await expect(why).to_contain_text("Returned")
        await page.get_by_role("link", name=f"run {parent.id}").click()
        await expect(page.get_by_role("heading", name="order-1")).to_be_visible()


async def test_a_run_with_10_000_steps_is_shown_in_pages(page: Page, running: Running) -> None:
    def record(number: int) -> dict[str, str]:
        took_ms = 900 if number == 4321 else 5
        fields = {"n": number, "step": "copy", "value": f"row-{number}", "took": took_ms}
        return {"op": "append", "id": run.id, "text": json.dumps({**fields, "at": number * 1000})}

    async with ritornello.Client(running.url) as client:
        async with http_client(running) as admin:
            await admin.patch("/v1/cluster/limits", json={"session_chunks": 20_000})
        run = await client.new("sync", '{"function": "sync"}', after="1d")
        await client._ask_all([record(number) for number in range(1, 10_001)])  # noqa: SLF001
        await page.goto(f"{running.url}/#/runs/{run.id}")
        numbers = page.locator(".waterfall .number")
        await expect(numbers).to_have_text([str(one) for one in range(9901, 10_001)])
        await page.get_by_role("button", name="Earlier").click()
        await expect(numbers.first).to_have_text("9801")
        await page.get_by_role("button", name="Slowest").click()
        await expect(numbers.first).to_have_text("4321")
        await page.get_by_label("Find steps").fill("ROW-777")
        await page.get_by_label("Find steps").press("Enter")
        await expect(numbers).to_have_text(["777", *(f"777{one}" for one in range(10))])


async def test_a_child_in_another_cluster_has_its_address(page: Page, running: Running) -> None:
    record = {"n": 1, "step": "pack.start", "cluster": "http://west:7601", "value": "1"}
    async with ritornello.Client(running.url) as client:
        run = await client.new("ship", '{"function": "ship"}', after="1d")
        await client._ask_all([{"op": "append", "id": run.id, "text": json.dumps(record)}])  # noqa: SLF001
    await page.goto(f"{running.url}/#/runs/{run.id}")
    await expect(page.locator(".waterfall .what")).to_have_text(["pack.start in http://west:7601"])

"""On a phone, a tap answers only the question that it was aimed at."""

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect
from tests.sdk.functions.working import stored, working

if TYPE_CHECKING:
    from playwright.async_api import Locator, Page

pytestmark = pytest.mark.needs("chromium")

QUESTIONS = 8


@pytest.fixture
async def rows(page: Page, running: Running, app: ritornello.App) -> AsyncIterator[Locator]:
    """More questions than fit on the screen. The page's clock stands still."""

    @app.function
    async def refund(order: int) -> str | None:
        return await app.ask(f"Refund order {order}?", ["yes", "no"])

    async with working(app):
        for order in range(QUESTIONS):
            await stored(app, await refund.start(order, key=f"order-{order}"))
        await page.set_viewport_size({"width": 375, "height": 700})
        await page.clock.install(time=0)
        await page.goto(f"{running.url}/#/questions")
        await expect(page.get_by_role("button", name="yes", disabled=False)).to_have_count(
            QUESTIONS
        )
        await page.clock.pause_at(3600)
        yield page.get_by_role("listitem")


def button(row: Locator, name: str) -> Locator:
    return row.get_by_role("button", name=name)


async def centre(element: Locator) -> tuple[float, float]:
    box = await element.bounding_box()
    assert box
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


async def test_a_toast_takes_the_tap_on_a_button_that_it_covers(page: Page, rows: Locator) -> None:
    await button(rows.first, "yes").click()
    _, toast_y = await centre(page.get_by_text("Answered “yes”"))
    covered = button(rows.nth(5), "yes")
    x, y = await centre(covered)
    await page.evaluate("(by) => scrollBy(0, by)", y - toast_y)
    assert await centre(covered) == pytest.approx((x, toast_y), abs=1)

    await page.mouse.click(x, toast_y)
    await expect(rows.nth(5).locator(".state")).to_have_text("Open")
    await expect(covered).not_to_be_focused()


async def test_rows_that_have_just_moved_ignore_taps(page: Page, rows: Locator) -> None:
    await button(rows.first, "yes").click()
    await page.get_by_role("button", name="Hide 1 closed").click()
    await expect(rows).to_have_count(QUESTIONS - 1)
    await page.clock.run_for(500)
    await button(rows.last, "yes").click(force=True)
    await expect(rows.last.locator(".state")).to_have_text("Open")

    await page.clock.resume()
    await button(rows.last, "no").click()
    await expect(rows.last).to_contain_text("You answered no")


async def test_the_first_answer_locks_its_question_while_it_is_retried(
    page: Page, rows: Locator, caller: Client
) -> None:
    sent = set[str | None]()
    page.on("request", lambda one: one.url.endswith("/answer") and sent.add(one.post_data))
    await page.context.set_offline(True)
    await button(rows.first, "yes").click()
    await button(rows.first, "no").click(force=True)
    await expect(rows.first).to_contain_text("Sending yes…")

    await page.context.set_offline(False)
    await page.clock.resume()
    await expect(rows.first).to_contain_text("You answered yes")
    assert sent == {'{"choice":"yes"}'}
    assert len((await caller.get("/v1/questions")).json["questions"]) == QUESTIONS - 1

"""An action in the console changes only what the page has shown."""

from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect
from tests.browser.sessions import parked, parked_ids
from tests.sdk.functions.working import stored, working

if TYPE_CHECKING:
    from playwright.async_api import Page, Route

pytestmark = pytest.mark.needs("chromium")


async def test_a_typed_filter_applies_before_any_action(
    page: Page, running: Running, caller: Client
) -> None:
    ids = [await parked(caller)]
    await page.goto(f"{running.url}/#/sessions?phase=parked")
    age = page.get_by_label("Unchanged for")
    remove = page.get_by_role("button", name="Remove all")
    for text, place, answer in (
        ("2 days", page.locator(".empty"), "No session matches"),
        ("2 sheep", age.locator(".."), "This is '2 sheep'; write a time"),
        ("6M", age.locator(".."), "can mean minutes or months"),
    ):
        await age.fill("")
        await age.press("Enter")
        await expect(remove).to_be_visible()
        await age.fill(text)
        await age.press("Enter")
        await expect(place).to_contain_text(answer)
        await expect(remove).to_be_hidden()

    # Without Enter. On a phone, a tap on a button leaves the focus in the field.
    for press in (remove.click, lambda: remove.dispatch_event("click")):
        await age.fill("")
        await age.press("Enter")
        await age.fill("2 days")
        await press()
        await expect(page.get_by_text("No session matches")).to_be_visible()
        await expect(page.get_by_role("dialog")).to_be_hidden()
    assert await parked_ids(caller) == ids


async def test_navigation_discards_a_half_typed_filter(
    page: Page, running: Running, caller: Client
) -> None:
    await parked(caller, theme="first")
    first = f"{running.url}/#/sessions?theme=first"
    await page.goto(first)
    await page.goto(f"{running.url}/#/sessions?theme=second")
    await expect(page.get_by_label("Theme")).to_have_value("second")
    field = page.get_by_label("Error contains")
    await field.fill("time")
    await page.go_back()
    await expect(field).to_have_value("")
    await field.blur()
    await expect(page.get_by_role("rowheader")).to_have_count(1)
    assert page.url == first


async def test_a_dialog_names_its_selection_and_navigation_closes_it(
    page: Page, running: Running, caller: Client
) -> None:
    ids = [await parked(caller, theme=theme) for theme in ("first", "second")]
    dialog = page.get_by_role("dialog")
    await page.goto(f"{running.url}/#/sessions?theme=first&phase=parked")
    await page.goto(f"{running.url}/#/sessions?theme=second&phase=parked&reason=broken")
    await page.get_by_role("button", name="Remove all").click()
    await expect(dialog.get_by_role("definition")).to_have_text(["second", "parked", "broken"])
    await page.go_back()
    await expect(dialog).to_be_hidden()
    await expect(page.get_by_label("Theme")).to_have_value("first")

    remove = page.get_by_role("button", name="Remove all")
    await remove.click()
    await expect(dialog.get_by_role("definition")).to_have_text(["first", "parked"])
    await page.keyboard.press("Escape")
    await expect(remove).to_be_focused()
    await remove.click()
    await dialog.get_by_role("button", name="Remove 1").click()
    await expect(dialog).to_contain_text("1 of 1 removed")
    assert await parked_ids(caller) == ids[1:]


async def test_a_card_selects_what_it_has_counted(
    page: Page, running: Running, caller: Client
) -> None:
    for reason in ("order 17: card declined", "order 28: card declined", "order 3: card declined"):
        await parked(caller, reason)
    await parked(caller, "TimeoutError")
    others = ("order 44: suspected fraud", "order 45: suspected fraud", "ReadTimeoutError")
    kept = [await parked(caller, reason) for reason in others]

    for card, size in (("card declined", 3), ("1 TimeoutError", 1)):
        await page.goto(f"{running.url}/#/themes/mail")
        await page.get_by_role("link", name=card).click()
        await expect(page.get_by_role("rowheader")).to_have_count(size)
        await page.get_by_role("button", name="Unpark all").click()
        await page.get_by_role("button", name=f"Unpark {size}").click()
        await expect(page.get_by_role("dialog")).to_contain_text(f"{size} of {size} due now")
    assert await parked_ids(caller) == sorted(kept)

    for reason in ("Declined", "1 failure in a row, the last with Declined: no funds"):
        run = (await caller.post("/v1/functions/pay/runs")).json["id"]
        epoch = (await caller.post(f"/v1/sessions/{run}/acquire")).json["epoch"]
        await caller.post(f"/v1/sessions/{run}/park", json={"reason": reason}, epoch=epoch)
    await page.goto(f"{running.url}/#/runs?function=pay")
    await page.get_by_label("Causes").get_by_role("link").filter(has_not_text="funds").click()
    await expect(page.get_by_role("heading", name="Open runs 1")).to_be_visible()


async def test_cancel_stops_the_retries_of_a_change(
    page: Page, running: Running, caller: Client
) -> None:
    session = await parked(caller)
    dialog = page.get_by_role("dialog")
    await page.clock.install()
    for view, opener, verb, leave in (
        (f"sessions/{session}", "Remove…", "Remove", "Cancel"),
        ("sessions?phase=parked", "Remove all", "Remove 1", "Stop"),
    ):
        await page.goto(f"{running.url}/#/{view}")
        await page.get_by_role("button", name=opener).click()
        await expect(dialog.get_by_role("button", name=verb)).to_be_visible()
        await page.context.set_offline(True)
        await dialog.get_by_role("button", name=verb).click()
        await expect(dialog).to_contain_text("Retrying…")
        await dialog.get_by_role("button", name=leave).click()
        await expect(page.get_by_text("It is unknown whether the change was made")).to_be_visible()

        await page.context.set_offline(False)
        async with page.expect_response("**/v1/sessions**"):  # after any retry would have been due
            await page.clock.run_for(10_000)
        await expect(page.get_by_text("has not responded")).to_be_hidden()
        assert await parked_ids(caller) == [session]


async def test_a_dialog_shows_only_its_own_retries(
    page: Page, running: Running, caller: Client
) -> None:
    await page.goto(f"{running.url}/#/sessions/{await parked(caller)}")
    await page.route("**/unpark", lambda route: route.abort())

    async def two_attempts() -> None:
        for _ in range(2):
            await page.wait_for_event("requestfailed")

    await page.get_by_role("button", name="Unpark").click()
    await two_attempts()
    await page.get_by_role("button", name="Remove…").click()
    await two_attempts()
    assert "Retrying" not in await page.get_by_role("dialog").inner_text()


async def test_cancel_says_that_a_refused_change_was_not_made(
    page: Page, running: Running, caller: Client
) -> None:
    async def refuse(route: Route) -> None:
        problem = {"code": "no_leader", "detail": "no leader", "outcome": "not_applied"}
        await route.fulfill(status=503, json=problem)

    await page.goto(f"{running.url}/#/sessions/{await caller.stored(7)}")
    await page.route("**/v1/txn", refuse)
    await page.get_by_role("button", name="Park…").click()
    await page.get_by_role("button", name="Park", exact=True).click()
    await expect(page.get_by_role("dialog")).to_contain_text("No leader. Retrying…")
    await page.keyboard.press("Escape")
    await expect(page.get_by_text("Stopped. The change was not made.")).to_be_visible()


async def test_questions_stay_in_place_when_they_close(
    page: Page, running: Running, app: ritornello.App, caller: Client
) -> None:
    @app.function
    async def refund(order: int) -> str | None:
        return await app.ask(f"Refund order {order}?", ["yes", "no"])

    async def open_questions() -> list[dict[str, str]]:
        questions: list[dict[str, str]] = (await caller.get("/v1/questions")).json["questions"]
        return questions

    await page.set_viewport_size({"width": 360, "height": 900})
    async with working(app):
        for order in range(3):
            await stored(app, await refund.start(order, key=f"order-{order}"))
        await page.goto(f"{running.url}/#/questions")
        rows = page.get_by_role("listitem")
        buttons = page.get_by_role("button", name="yes")
        await expect(buttons).to_have_count(3)
        await expect(buttons.first).to_be_enabled()
        places = [await button.bounding_box() for button in await buttons.all()]
        assert places[0]
        spot = places[0]["x"] + 5, places[0]["y"] + 5

        await page.mouse.click(*spot)
        confirmation = "Answered “yes” for refund/order-0: Refund order 0?"
        await expect(page.get_by_text(confirmation)).to_be_visible()
        await expect(page.get_by_role("button", name="Hide 1 closed")).to_be_visible()
        await page.mouse.click(*spot)
        await expect(buttons.first).to_be_focused()

        second, third = await open_questions()
        await caller.post(f"/v1/questions/{second['id']}/answer", json={"choice": "no"})
        await expect(rows).to_contain_text(["You answered yes", "No longer open", "Open"])
        assert [await button.bounding_box() for button in await buttons.all()] == places
        assert await open_questions() == [third]

        await page.get_by_role("button", name="Hide 2 closed").click()
        await expect(rows).to_contain_text(["Refund order 2?"])
        await expect(rows).to_have_count(1)


async def test_a_second_tap_neither_answers_the_next_question_nor_resumes_a_theme(
    page: Page, running: Running, app: ritornello.App, caller: Client
) -> None:
    @app.function
    async def refund() -> None:
        for text in ("Refund?", "Close the account?"):
            await app.ask(text, ["yes", "no"])

    async with working(app):
        await page.goto(f"{running.url}/#/runs/{(await refund.start()).id}")
        buttons = page.get_by_role("button", name="yes")
        await buttons.click()
        await expect(buttons).to_have_count(2)
        await expect(buttons.first).to_be_disabled()

    await page.goto(f"{running.url}/#/themes/refund")
    await page.get_by_role("button", name="Pause").click()
    await expect(page.get_by_role("button", name="Resume…")).to_be_visible()
    await page.goto(f"{running.url}/#/")
    await page.get_by_role("button", name="Resume…").click()
    await page.get_by_role("dialog", name="Resume refund?").get_by_text("Resume").last.click()
    await caller.get_until("/v1/themes/refund", lambda answer: not answer.json["paused"])

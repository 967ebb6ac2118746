"""What the console shows is true and current, or says that it is not."""

import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.http.client import Client, client
from tests.api.in_memory import in_memory
from tests.api.servers import Running
from tests.browser.checks import CUT_OFF, TOO_WIDE, declared
from tests.browser.expecting import expect
from tests.browser.sessions import stored
from tests.sdk.functions.working import parked, working

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

COLOUR = "(mark) => getComputedStyle(mark).stroke"


async def test_an_emptied_policy_field_follows_the_code_again(
    page: Page, running: Running, caller: Client
) -> None:
    await caller.put("/v1/themes/mail/defaults", json={"lease_ms": 60_000})
    await caller.patch("/v1/themes/mail/policy", json={"max_active": 5, "lease_ms": 90_000})
    await page.goto(f"{running.url}/#/themes/mail")
    await page.get_by_role("button", name="Change…").click()
    dialog = page.get_by_role("dialog")
    for label in ("Concurrency limit", "Lease"):
        await dialog.get_by_label(label).fill("")
    await dialog.get_by_label("Retry delay").fill("2 days")
    attempts = dialog.get_by_label("Failures until parked")
    await attempts.fill("2000")
    await dialog.get_by_role("button", name="Save").click()
    await expect(attempts.locator("..")).to_contain_text("Write a value from 0 to 1,000.")
    await attempts.fill("")
    await dialog.get_by_role("button", name="Save").click()
    await expect(dialog).to_be_hidden()

    theme = (await caller.put("/v1/themes/mail/defaults", json={"max_active": 25})).json
    assert theme["manual"] == ["repeat_ms"]
    assert (theme["policy"]["max_active"], theme["policy"]["repeat_ms"]) == (25, 172_800_000)


async def test_a_run_has_all_its_failures_and_keeps_its_cause_once_it_has_recovered(
    page: Page, running: Running, app: ritornello.App, caller: Client
) -> None:
    calls: list[None] = []

    def charge() -> None:
        calls.append(None)
        if len(calls) <= 4:
            raise KeyError("card")

    @app.function(max_attempts=1)
    async def pay() -> None:
        await app.step(charge)

    async with working(app):
        await declared(running, "pay")
        run = await pay.start()
        for _ in range(3):
            await parked(app, run)
            await caller.post(f"/v1/runs/{run.id}/unpark")
        last_ms = (await parked(app, run)).updated_ms
        await page.goto(f"{running.url}/#/runs/{run.id}")
        await expect(page.locator(".why")).to_contain_text("Parked after 4 failures")
        failed = await page.get_by_label("Last failure").locator("time").get_attribute("datetime")
        assert round(datetime.fromisoformat(failed or "").timestamp() * 1000) == last_ms

        await page.get_by_role("button", name="Unpark").click()
        await expect(page.locator(".why")).to_contain_text("Returned after 4 failures")
        await expect(page.locator("main :focus, main:focus")).to_have_count(1)

    await page.goto(f"{running.url}/#/runs?failed=true")
    line = charge.__code__.co_firstlineno + 3
    await page.get_by_role("link", name=f"charge at test_display.py:{line}").click()
    await expect(page.get_by_role("heading", name="Ended runs 1")).to_be_visible()
    await expect(page.get_by_label("Traceback")).to_contain_text('raise KeyError("card")')


async def test_retrying_sessions_need_attention_and_parking_hides_no_error(
    page: Page, running: Running, caller: Client
) -> None:
    failing = [await stored(caller, "KeyError at notify.py:41") for _ in range(4)]
    scheduled = [await stored(caller, "", "requested") for _ in range(2)]
    await page.goto(f"{running.url}/#/themes")
    # Parked, retrying, due, oldest due, active, and for later
    cells = page.get_by_role("row", name="mail").locator("td:nth-of-type(-n + 6)")
    await expect(cells).to_have_text(["0", "4", "0", "", "0", "2"])
    await page.set_viewport_size({"width": 360, "height": 700})
    assert await page.evaluate(CUT_OFF) == 0
    await page.goto(f"{running.url}/#/")
    await expect(page.get_by_role("heading", level=1)).to_have_text("One thing needs attention")
    await expect(page.get_by_text("4 sessions of mail are retrying")).to_be_visible()

    for session, ending in ((scheduled[0], "ago|now"), (failing[0], "after 1 failure")):
        await page.goto(f"{running.url}/#/sessions/{session}")
        await page.get_by_role("button", name="Park…").click()
        await page.get_by_role("button", name="Park", exact=True).click()
        await expect(page.locator(".why")).to_contain_text(re.compile(rf"by hand.*({ending})\."))
    await expect(page.locator(".error-text")).to_contain_text("KeyError at notify.py:41")
    await page.goto(f"{running.url}/#/themes/mail")
    cards = page.get_by_role("region", name="Why sessions are parked").get_by_role("link")
    await expect(cards).to_have_text(["1parked by hand", "1KeyError at notify.py:41"])
    assert not await page.evaluate(TOO_WIDE)


async def test_events_begin_with_recent_ones_and_keep_their_times(page: Page) -> None:
    async with in_memory() as node, client(node) as http:
        created_ms = []

        async def create() -> None:
            await node.advance(3600)
            session = await http.get(f"/v1/sessions/{await http.stored(7)}")
            created_ms.insert(0, session.json["created_ms"])

        await create()
        await page.goto(f"{node.url}/#/events?kind=created")
        times = page.locator("tbody time")
        await expect(times).to_have_count(1)
        await page.get_by_role("button", name="Pause").click()
        await create()
        await create()
        await page.get_by_role("button", name="Resume").click()
        await expect(times).to_have_count(3)
        shown = [await time.get_attribute("datetime") or "" for time in await times.all()]
        expected = [datetime.fromtimestamp(ms / 1000, UTC) for ms in created_ms]
        assert [*map(datetime.fromisoformat, shown)] == expected


async def test_a_longer_list_stays_live(page: Page, running: Running, caller: Client) -> None:
    await page.clock.install()
    rows = page.get_by_role("rowheader")
    for view, size in (("runs?function=pay", 11), ("sessions?theme=pay", 51)):
        while len((await caller.get("/v1/sessions")).json["sessions"]) < size:
            await caller.post("/v1/functions/pay/runs")
        await page.goto(f"{running.url}/#/{view}")
        await page.get_by_role("button", name="Show more").click()
        await expect(rows).to_have_count(size)
        await caller.post("/v1/functions/pay/runs")
        await page.clock.fast_forward("01:00")
        await expect(rows).to_have_count(size + 1)


async def test_stale_data_looks_stale_on_a_scrolled_page(page: Page, running: Running) -> None:
    await page.set_viewport_size({"width": 360, "height": 400})
    await page.clock.install()
    await page.goto(running.url)
    mark = page.locator(".nodes .mark path")
    await mark.scroll_into_view_if_needed()
    green = await mark.evaluate(COLOUR)

    for fail, text in (
        (lambda route: route.abort(), "The node has not responded since"),
        (lambda route: route.fulfill(status=502), "cannot be reloaded"),
    ):
        await page.route("**/v1/**", fail)
        await page.clock.fast_forward("01:00")
        await expect(page.get_by_text(text)).to_be_in_viewport()
        await expect(mark).not_to_have_css("stroke", green)
        await expect(page.get_by_text("All is well")).to_be_hidden()
        await page.unroute("**/v1/**")
        await expect(mark).to_have_css("stroke", green)


async def test_errors_are_beside_their_field_and_do_not_outlast_their_dialog(
    page: Page, running: Running, caller: Client
) -> None:
    await caller.post("/v1/functions/pay/runs")
    await page.clock.install()
    await page.goto(f"{running.url}/#/functions/pay")
    await page.get_by_role("button", name="Start a run…").click()
    dialog = page.get_by_role("dialog")
    start = dialog.get_by_role("button", name="Start")
    for label, text in (
        ("Run key", "Too long: 2,000 bytes. The limit is 256 bytes."),
        ("Run group", "Too long. The limit is 100 characters."),
    ):
        field = dialog.get_by_label(label)
        await field.fill("x" * 2000)
        await start.click()
        await expect(field.locator("..")).to_contain_text(text)
        await expect(field).to_have_attribute("aria-invalid", "true")
        await field.fill("order-1")
    await expect(dialog).not_to_contain_text("Too long")

    refusal = {"code": "forbidden", "detail": "not today"}
    await page.route("**/pay/runs", lambda route: route.fulfill(status=403, json=refusal), times=1)
    await start.click()
    await expect(dialog).to_contain_text("Not today.")
    await start.click()
    # These count at once, because a message also goes by itself after some seconds.
    await expect(page.get_by_role("heading", name="order-1")).to_be_visible()
    assert not await page.get_by_text("Not today.").count()

    send = page.get_by_role("button", name="Send a message…")
    await send.click()
    await dialog.get_by_label("Name").fill("paid")
    await page.keyboard.press("Enter")
    await expect(page.get_by_text("Message sent")).to_be_visible()
    await expect(send).to_be_focused()
    await send.click()
    await expect(dialog).to_be_visible()
    assert not await page.get_by_text("Message sent").count()


async def test_a_mistyped_name_has_no_page(page: Page, running: Running, caller: Client) -> None:
    await caller.delete(f"/v1/sessions/{await stored(caller, '')}")
    for kind in ("theme", "function"):
        await page.goto(f"{running.url}/#/{kind}s/mial")
        await expect(page.get_by_text(f"No such {kind}")).to_be_visible()
        await expect(page.get_by_role("main").get_by_role("button")).to_have_text(
            ["Open it anyway"]
        )
    await page.goto(f"{running.url}/#/themes/mail")  # it is empty, but known
    await expect(page.get_by_role("button", name="Pause")).to_be_visible()

"""Somebody on call finds out why many runs have stopped, and repairs them together."""

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.servers import Running
from tests.browser.checks import TOO_WIDE, declared
from tests.browser.expecting import expect
from tests.sdk.functions.working import parked, working
from tests.support.waiting import until

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")

EXPERT_WORDS = re.compile("session|theme", re.IGNORECASE)
PARKED_TASKS = {"tasks.default": 4, "shop.greet": 0, "shop.mail": 1, "shop.sync_stock_levels": 3}


@dataclass
class Shop:
    url: str
    is_fixed: bool = False
    reserved: list[int] = field(default_factory=list)
    released: list[int] = field(default_factory=list)
    charged: list[int] = field(default_factory=list)

    async def reserve(self, order: int) -> None:
        self.reserved.append(order)

    async def release(self, order: int) -> None:
        self.released.append(order)

    async def charge(self, order: int) -> None:
        if self.is_fixed:
            self.charged.append(order)
        elif order < 12:
            raise KeyError(f"order-{order}")
        elif order < 17:
            raise ConnectionError(f"the bank refused <b>payment</b> {order}")
        else:
            raise ritornello.Park(f"order {order} is blocked")


@pytest.fixture
async def shop(running: Running, app: ritornello.App) -> AsyncIterator[Shop]:
    """A function whose 20 runs are parked, with three causes."""
    await until(lambda: running.front.activity.is_counting)
    found = Shop(running.url)

    @app.function(max_attempts=1, keep_steps=True)
    async def pay(order: int) -> None:
        await app.step(found.reserve, order)
        try:
            await app.step(found.charge, order)
        except ritornello.Cancelled:
            await app.step(found.release, order)
            raise

    async with working(app):
        await declared(running, "pay")
        for run in [await pay.start(one, key=f"order-{one}") for one in range(20)]:
            await parked(app, run)
        yield found


async def test_three_clicks_unpark_the_runs_of_the_largest_cause(shop: Shop, page: Page) -> None:
    await page.goto(shop.url)
    causes = page.get_by_label("Causes").get_by_role("link")
    await expect(causes.locator("b")).to_have_text(["12", "5", "3"])
    await expect(causes.nth(1)).to_contain_text("<b>payment</b>")
    await expect(causes.first).to_contain_text("first seen")
    await expect(page.get_by_label("Traceback").first).to_contain_text("raise KeyError")
    await expect(page.get_by_role("heading", level=2).first).to_have_text("Why runs fail")
    await expect(page.get_by_text("20 runs of pay are parked")).to_be_visible()
    await expect(page.locator(".plot").first).to_contain_text("failed 20", timeout=30_000)
    await expect(page.get_by_role("main")).not_to_contain_text("ritornello runs")
    for part in ("banner", "main"):
        await expect(page.get_by_role(part)).not_to_contain_text(EXPERT_WORDS)
    await expect(page.get_by_role("contentinfo")).to_contain_text("Sessions")
    shop.is_fixed = True

    await causes.first.click()
    await expect(page.get_by_label("Traceback")).to_contain_text("raise KeyError")
    await expect(page.get_by_label("Traceback")).to_be_in_viewport()
    unpark = page.get_by_role("button", name="Unpark these 12")
    await expect(unpark.locator("..").get_by_role("button")).to_contain_text(["Unpark", "Rewind"])
    await expect(unpark.locator("..").locator(".danger")).to_have_count(0)
    await unpark.click()
    await page.get_by_role("dialog").get_by_role("button", name="Unpark 12").click()

    await expect(page.get_by_role("dialog")).to_contain_text("12 of 12 unparked")
    await until(lambda: sorted(shop.charged) == [*range(12)])
    await page.get_by_role("button", name="Close").click()
    await page.set_viewport_size({"width": 360, "height": 700})
    await page.goto(f"{shop.url}/#/functions/pay")
    await expect(page.get_by_role("heading", name="Open runs 8")).to_be_visible()
    await expect(page.get_by_role("row", name="order-19")).to_contain_text("order 19 is blocked")
    assert not await page.evaluate(TOO_WIDE)
    await page.get_by_role("searchbox").fill("nothing")
    await page.get_by_role("searchbox").press("Enter")
    await expect(page.get_by_text("No open run matches")).to_be_visible()
    await expect(page.get_by_role("main")).not_to_contain_text(EXPERT_WORDS)


async def test_a_paced_rewind_can_be_stopped_and_continued(shop: Shop, page: Page) -> None:
    await page.goto(f"{shop.url}/#/runs?function=pay&phase=parked")
    dialog = page.get_by_role("dialog")
    for step, text in (("typo", "20 skipped: the run has no step typo"), ("reserve", "(20)")):
        await page.keyboard.press("Escape")
        await page.get_by_role("button", name="Rewind these 20").click()
        await dialog.get_by_label("Step name").fill(step)
        await page.keyboard.press("Enter")
        await expect(dialog).to_contain_text(text)
    await dialog.get_by_label("Rate").select_option("1")
    await dialog.get_by_role("button", name="Rewind 20").click()
    await dialog.get_by_role("button", name="Stop").click()
    await expect(dialog.get_by_role("heading")).to_have_text("Stopped")
    assert len(shop.reserved) < 40
    await dialog.get_by_label("Rate").select_option("0")
    await dialog.get_by_role("button", name="Continue").click()
    await expect(dialog).to_contain_text("20 of 20 rewound")
    # The first ones were parked again meanwhile, and are not rewound twice.
    await until(lambda: sorted(shop.reserved) == sorted([*range(20)] * 2))


async def test_removing_runs_leads_to_cancelling_them_with_undo(shop: Shop, page: Page) -> None:
    dialog = page.get_by_role("dialog")
    await page.goto(f"{shop.url}/#/sessions?theme=pay&phase=parked&reason=blocked")
    await page.get_by_role("button", name="Remove all").click()
    await expect(dialog).to_contain_text("skip their undo steps")
    await dialog.get_by_role("link", name="cancel them under Runs").click()
    await page.get_by_role("button", name="Cancel these 3").click()
    await expect(dialog).to_contain_text("runs that clean up, and cancel their children: pay (3)")
    await dialog.get_by_role("button", name="Cancel 3").click()
    await until(lambda: sorted(shop.released) == [17, 18, 19])

    shop.is_fixed = True
    await page.goto(f"{shop.url}/#/runs?function=pay&phase=cancelled")
    await page.get_by_role("button", name="Start these 3 again").click()
    await dialog.get_by_role("button", name="Start again 3").click()
    await until(lambda: sorted(shop.charged) == [17, 18, 19])


async def test_erasing_the_open_runs_leaves_the_ended_ones(shop: Shop, page: Page) -> None:
    app, dialog = ritornello.App(shop.url), page.get_by_role("dialog")
    await app.change_runs("cancel", "pay", reason="blocked", force=True)
    await page.goto(f"{shop.url}/#/runs?function=pay")
    await page.get_by_role("button", name="Erase these 17").click()
    await expect(dialog.get_by_role("button", name="Erase 17")).to_be_disabled()
    await dialog.get_by_label("Type erase to confirm").fill("Erase ")
    await dialog.get_by_role("button", name="Erase 17").click()
    await expect(dialog).to_contain_text("17 of 17 erased")
    assert [one.phase async for one in app.runs("pay")] == ["cancelled"] * 3


async def test_only_actions_with_something_to_change_have_a_button(
    page: Page, running: Running, app: ritornello.App
) -> None:
    @app.function
    async def pay() -> None: ...

    async with working(app):
        await declared(running, "pay")
        await (await pay.start(key="paid")).result()  # its kept result holds its key
        await pay.start(key="planned", after="1d")

    answered: list[object] = []
    page.on("requestfinished", lambda one: "run_actions" in one.url and answered.append(one))
    await page.goto(f"{running.url}/#/runs?function=pay")
    await until(lambda: len(answered) == 3)  # the dry runs of rewind, cancel and start again
    await expect(page.get_by_role("button", name="this run")).to_have_text(
        ["Cancel this run…", "Erase this run…", "Erase this run…"]
    )


async def test_a_dialog_closes_if_another_run_takes_the_key(running, app, page: Page) -> None:
    @app.function
    async def pay() -> None: ...

    first = await pay.start(key="k")
    await page.goto(f"{running.url}/#/functions/pay/keys/k")
    await page.get_by_role("button", name="Erase the run").click()
    await expect(page.get_by_role("dialog")).to_be_visible()
    await page.context.set_offline(True)  # so that the page never sees the key without a run
    await first.cancel()
    second = await pay.start(key="k")
    await page.context.set_offline(False)
    await expect(page.get_by_text(second.id, exact=True).first).to_be_attached()
    await expect(page.get_by_role("dialog")).to_be_hidden()


async def test_a_bulk_action_says_which_runs_it_has_left_out(shop: Shop, page: Page) -> None:
    dialog = page.get_by_role("dialog")
    await page.goto(f"{shop.url}/#/runs?function=pay&phase=parked")
    await page.get_by_role("button", name="Unpark these 20").click()
    await expect(dialog.get_by_role("button", name="Unpark 20")).to_be_visible()
    await ritornello.App(shop.url).change_runs("cancel", "pay", reason="blocked", force=True)
    await dialog.get_by_role("button", name="Unpark 20").click()
    await expect(dialog).to_contain_text("17 of 20 unparked")
    await expect(dialog).to_contain_text("3 skipped: the run has ended, or no longer passes")


async def test_a_run_that_waits_for_a_full_worker_leads_to_the_step_that_hangs(
    page: Page, monkeypatch: pytest.MonkeyPatch, running: Running, app: ritornello.App
) -> None:
    monkeypatch.setattr("ritornello.functions.backend.slow_steps.SLOW_S", 0)
    hangs, is_back = asyncio.Event(), asyncio.Event()

    async def charge() -> None:
        hangs.set()
        await is_back.wait()

    @app.function
    async def pay() -> None:
        await app.step(charge)

    @app.function
    async def mail() -> None: ...

    worker = app.worker(1)
    task = asyncio.ensure_future(worker.run())
    await pay.start(key="order-1")
    await hangs.wait()
    await page.goto(f"{running.url}/#/runs/{(await mail.start()).id}")
    await page.get_by_role("link", name="Show what keeps the workers busy").click()
    await page.get_by_role("link", name="order-1").click()
    await expect(page.locator(".why")).to_have_text(re.compile(r"step charge for [\d.]+ s"))
    is_back.set()
    worker.stop()
    await task


async def test_a_task_without_code_is_not_for_later(page, running, app):
    @app.function(name="tasks.default")
    async def queue(enqueued: dict[str, object]) -> None: ...

    async with working(app):
        await declared(running, "tasks.default")
    call = {"task": "shop.new", "args": [], "kwargs": {}, "backend": "default"}
    await queue.start(call, group="shop.new", after="1h")
    await queue.start(call, group="shop.new")
    [held] = await (await app._opened()).acquire_many("tasks.default", 1)  # noqa: SLF001
    await held.store(3600, reason="it waits for a worker whose code fits", cause="shutdown")

    await page.goto(f"{running.url}/#/functions")
    rows = page.get_by_role("table").first.locator("tbody tr")
    await expect(rows.last).to_contain_text("1 without a compatible worker")
    await expect(rows.locator("td:nth-of-type(5)")).to_have_text(["1", "1"])
    await expect(rows.locator("td:nth-of-type(3)")).to_have_text(["1", "1"])
    await page.goto(running.url)
    await expect(page.get_by_text("1 due, 0 active, 1 for later")).to_be_visible()


async def test_tasks_go_by_their_names(page: Page, running: Running, app: ritornello.App) -> None:
    @app.function(name="tasks.default", max_attempts=1)
    async def queue(enqueued: dict[str, object]) -> dict[str, object]:
        """Has the records of Django's tasks, which this Python may lack."""
        if enqueued["args"]:
            raise KeyError(enqueued["task"])
        return {"value": "sent", "enqueued": enqueued, "progress": {}}

    @app.function(name="async_tasks.default")
    async def unused() -> None: ...

    async def enqueue(task: str, *args: int) -> ritornello.Run[dict[str, object]]:
        call = {"task": task, "args": args, "kwargs": {"to": "Ada"}, "backend": "default"}
        key = f"{task.rpartition('.')[2]}-{args and args[0]}{'0' * 31}"
        return await queue.start(call, key=key, group=task)

    async with working(app):
        await declared(running, "tasks.default")
        for number, task in enumerate(["shop.sync_stock_levels"] * 3 + ["shop.mail"]):
            await parked(app, await enqueue(task, number))
        sent = await enqueue("shop.greet")
        await sent.result()
        await running.front.activity.end_step(10_000)

        await page.goto(f"{running.url}/#/functions")
        rows = page.get_by_role("table").first.locator("tbody tr")
        await expect(rows).to_have_text(
            [re.compile(rf"^{name}\D*{size}") for name, size in PARKED_TASKS.items()]
        )
        await expect(page.get_by_text("without recent tasks: async_tasks.default")).to_be_visible()

        await page.get_by_role("link", name="tasks.default", exact=True).click()
        causes = page.get_by_role("list", name="Causes").get_by_role("link")
        await expect(causes).to_contain_text(
            ["shop.sync_stock_levels: KeyError", "shop.mail: KeyError"]
        )
        await expect(page.get_by_role("button", name="Start a run")).to_have_count(0)
        async with page.expect_request(re.compile("activity.*task=shop.sync_stock_levels")):
            await page.get_by_label("Tasks").get_by_role("link", name="sync_stock").click()
        await expect(page.get_by_role("heading", level=1)).to_have_text("shop.sync_stock_levels")
        await expect(page.get_by_role("button", name="Unpark these 3")).to_be_visible()
        await expect(page.get_by_text("Attempts in the last hour")).to_be_visible()
        await expect(page.get_by_role("button", name="Rewind")).to_have_count(0)
        await page.get_by_role("link", name='sync_stock_levels(2, to="Ada")').click()
        await expect(page.get_by_role("heading", level=1)).to_contain_text("sync_stock_levels(2")
        await expect(page.get_by_role("main").get_by_role("button")).to_have_text(
            ["Unpark", "Cancel the run…", "Erase the run…"]
        )

        await page.goto(f"{running.url}/#/runs/{sent.id}")
        await expect(page.get_by_label("Call")).to_have_text('shop.greet(to="Ada")')
        await expect(page.get_by_label("Result")).to_have_text('"sent"')

"""An operator repairs work while nodes restart, or the leader is lost."""

import asyncio
from typing import TYPE_CHECKING

import pytest

import ritornello
from ritornello_api.dev import LocalCluster
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


@pytest.mark.parametrize("cluster", [3], indirect=True)
async def test_a_parked_order_can_be_unparked_while_a_node_restarts(
    cluster: LocalCluster, page: Page
) -> None:
    is_open = False
    app = ritornello.App(cluster.urls, errors="message")

    async def label_for(order: str) -> str:
        if not is_open:
            raise ConnectionError("the carrier is closed")
        return f"label for {order}"

    @app.function(max_attempts=1)
    async def ship(order: str) -> str:
        return await app.step(label_for, order)

    working = asyncio.ensure_future(app.worker().run())
    await ship.start("<b>1</b> Main Street", key="order-1")

    await page.goto(cluster.urls[0])
    parked = page.get_by_role("heading", name="1 run of ship is parked")
    await expect(parked).to_be_visible(timeout=20_000)
    await page.get_by_role("link", name="See why").click()
    await expect(page.get_by_role("heading", name="Open runs 1")).to_be_visible()
    await page.get_by_role("link", name="order-1", exact=True).click()
    await expect(page.get_by_text("the carrier is closed").first).to_be_visible()
    await expect(
        page.get_by_text("<b>1</b> Main Street").first
    ).to_be_visible()  # the page escapes HTML

    is_open = True
    restarting = asyncio.ensure_future(cluster.restart("node-1"))  # this node serves the page
    await page.get_by_role("button", name="Unpark").click()
    await expect(page.get_by_text("label for <b>1</b> Main Street")).to_be_visible(timeout=40_000)
    await restarting
    working.cancel()


@pytest.mark.parametrize("cluster", [3], indirect=True)
async def test_a_bulk_action_outlasts_the_loss_of_the_leader(
    cluster: LocalCluster, page: Page
) -> None:
    async with ritornello.Client(cluster.urls) as client:
        for key in ("order-1", "order-2", "invoice-1"):
            await client.new("mail", key=key, after="1d")
        members = (await (await page.request.get(f"{cluster.urls[0]}/v1/members")).json())[
            "members"
        ]
        leader, follower, serving = sorted(members, key=lambda member: not member["leader"])
        url = cluster.nodes[serving["id"]].url
        await page.goto(f"{url}/#/sessions?phase=stored&key_prefix=order-")
        await page.get_by_role("button", name="Remove all").click()
        dialog = page.get_by_role("dialog")
        await expect(dialog.get_by_role("button", name="Remove 2")).to_be_visible()

        # With only one node left, no new leader can be elected.
        for member in (leader, follower):
            await cluster.kill(member["id"])
        await dialog.get_by_role("button", name="Remove 2").click()
        await expect(dialog).to_contain_text("Retrying…", timeout=40_000)
        await expect(page.locator("main.stale")).to_be_visible(timeout=40_000)
        await cluster.restart(follower["id"])
        await cluster.wait_until_ready(serving["id"])

        # The console gives up after 30 seconds, which a busy machine may need.
        proceed = dialog.get_by_role("button", name="Continue")
        await expect(proceed.or_(dialog.get_by_text("Done"))).to_be_visible()
        if await proceed.count():
            await proceed.click()
        await expect(dialog.get_by_role("heading")).to_have_text("Done")
        await expect(page.locator("main.stale")).to_be_hidden()
        assert [view.key async for view in client.list("mail")] == ["invoice-1"]

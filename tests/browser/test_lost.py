"""The console shows when a node does not answer, or when the cluster has no leader."""

from typing import TYPE_CHECKING

import pytest

from tests.api.http.client import Client
from tests.api.servers import Running
from tests.browser.expecting import expect

if TYPE_CHECKING:
    from playwright.async_api import Page, Route

pytestmark = pytest.mark.needs("chromium")


@pytest.mark.parametrize("view", ["sessions", "sessions?find=order-1"])
async def test_sessions_appear_once_the_node_answers_again(
    page: Page, view: str, running: Running, caller: Client
) -> None:
    await caller.stored(7, key="order-1")
    await page.route("**/v1/sessions?*", lambda route: route.abort())
    await page.goto(f"{running.url}/#/{view}")
    await expect(page.get_by_text("The node does not answer")).to_be_visible()
    await page.unroute("**/v1/sessions?*")
    await expect(page.get_by_text("order-1", exact=True)).to_be_visible()
    await expect(page.get_by_text("The node does not answer")).to_be_hidden()


async def test_the_overview_shows_that_the_cluster_has_no_leader(
    page: Page, running: Running
) -> None:
    refusal = {"code": "no_leader", "detail": "no leader is known", "retryable": True}

    async def with_problem(route: Route) -> None:
        answer = await (await route.fetch()).json()
        warning = {"code": "node_unavailable", "level": "bad", "node": "node-1", "since_ms": 1}
        warning |= {"text": "node-1 refuses requests", "help": "Start `node-2`."}
        await route.fulfill(json=answer | {"problem": "no leader", "warnings": [warning]})

    await page.goto(running.url)
    await expect(page.get_by_role("heading", name="All is well")).to_be_visible()
    await page.route("**/v1/themes?*", lambda route: route.fulfill(status=503, json=refusal))
    await page.route("**/v1/cluster", with_problem)
    await expect(page.get_by_role("heading", name="refuses requests")).to_be_visible(timeout=10_000)

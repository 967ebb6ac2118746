"""An operator finds the tasks of Celery by their arguments, and unparks one."""

import pytest

from tests.browser.expecting import expect
from tests.sdk.celery.conftest import broker_url, make_app  # noqa: F401 - a fixture
from tests.support.waiting import until

pytestmark = pytest.mark.needs("chromium")

MAIL = "shop.mail ['<b>Łódź</b>'] {'copies': 2}"


async def test_tasks_are_shown_and_unparked(
    page,
    ritornello_server,
    ritornello_sync_client,
    make_app,  # noqa: F811
):
    url, client = ritornello_server.url, ritornello_sync_client
    app = make_app(broker_url(url) + "/shop")
    app.send_task("shop.mail", ["<b>Łódź</b>"], {"copies": 2}, task_id="mail-1")
    app.send_task("shop.pack", [{7}], serializer="pickle", countdown=3600)
    app.send_task("shop.pay", ["secret"], argsrepr="(a card)", countdown=3600)
    client.new("shop.celery", b"\x80", key="other", group="no task", after="1h")
    app.control.broadcast("ping")
    with app.connection() as connection:
        channel = connection.default_channel
        app.amqp.queues["celery"](channel).declare()
        channel.basic_get("celery").reject()
        await until(lambda: client.theme("shop.celery").parked)

    await page.goto(url)
    await expect(page.get_by_text("One node, 4 open sessions")).to_be_visible()
    await expect(page.get_by_text(f"Cluster {client.cluster().id}", exact=True)).to_be_visible()
    await page.get_by_role("link", name="Sessions", exact=True).click()
    await expect(page.locator(".sessions tbody tr")).to_have_count(4)
    await page.get_by_role("link", name="Themes", exact=True).click()
    await expect(page.get_by_role("rowheader")).to_have_text(["shop.celery"])
    for name in ("shop._bindings", "shop._notices.celery.pidbox"):
        await expect(page.get_by_text("Celery's routes")).to_contain_text(name)

    await page.goto(f"{url}/#/sessions?theme=shop.celery")
    calls = ["no task", "shop.pay (a card)", "shop.pack [{7}]", MAIL]
    await expect(page.locator(".short-call")).to_have_text(calls)
    await page.get_by_role("link", name="mail-1").click()
    await expect(page.get_by_label("The task")).to_have_text(MAIL)
    await expect(page.get_by_label("The data")).to_be_hidden()

    await page.get_by_role("button", name="Unpark").click()
    await expect(page.get_by_text("mail-1 is due now")).to_be_visible()
    with app.connection() as connection:
        assert connection.default_channel.basic_get("celery").headers["id"] == "mail-1"

    app.send_task("shop.scan", ["x" * 2_000_000], task_id="large", argsrepr="(a scan)")
    await page.goto(f"{url}/#/sessions/{client.get(('shop.celery', 'large')).id}")
    await expect(page.get_by_label("The task")).to_have_text("shop.scan (a scan)")

    await page.get_by_role("link", name="Events", exact=True).click()
    await expect(page.get_by_text("Live", exact=True)).to_be_visible()
    app.control.broadcast("ping")
    app.send_task("shop.mail", task_id="mail-2")
    await expect(page.locator(".events")).to_contain_text("mail-2")
    await expect(page.locator(".events")).not_to_contain_text("_notices")

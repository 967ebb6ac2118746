"""A person watches the output of a run, and answers its question."""

from typing import TYPE_CHECKING

import pytest

import ritornello
from tests.api.servers import Running
from tests.browser.expecting import expect
from tests.sdk.functions.working import working

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.needs("chromium")


async def test_a_question_has_buttons_and_output_is_live(
    page: Page, running: Running, app: ritornello.App
) -> None:
    @app.function(max_active=25)
    async def refund() -> str | None:
        for chunk in ("<b>Checking", " the order", {"cents": 300}):
            app.emit(chunk)
        choice = await app.ask("Refund <i>300</i> EUR?", ["Pay", "Refuse"], timeout="3d")
        app.emit(f"chosen: {choice}")
        await app.receive("done")
        return choice

    async with working(app):
        run = await refund.start(key="order-1")
        await page.goto(f"{running.url}/#/questions")
        await expect(page.get_by_text("Refund <i>300</i> EUR?")).to_be_visible()
        await page.get_by_role("button", name="Refuse").click()
        await expect(page.get_by_text("No open questions")).to_be_visible()

        await page.goto(f"{running.url}/#/themes/refund/keys/order-1")
        output = page.get_by_label("Live output")
        await expect(output).to_have_text('<b>Checking the order\n{"cents":300}\nchosen: Refuse')
        answered = page.get_by_role("listitem").filter(has_text="anybody has answered Refuse")
        await answered.locator("summary").click()
        await answered.get_by_role("button", name="Forget").click()
        await page.get_by_role("dialog").get_by_role("button", name="Forget").click()
        await page.get_by_role("button", name="Pay", exact=True).click()
        await expect(output).to_contain_text("chosen: Pay")
        await refund.send("order-1", "done")
        assert await run.result() == "Pay"

        await (await app._opened()).set_policy("refund", max_active=5)  # noqa: SLF001
        await page.goto(f"{running.url}/#/themes/refund")
        await expect(page.get_by_text("set manually; the code has 25")).to_be_visible()
        await page.get_by_role("button", name="Reset").click()
        await page.get_by_role("dialog").get_by_role("button", name="Reset").click()
        await expect(page.get_by_text("25 from the code")).to_be_visible()


async def test_a_journal_cannot_put_words_into_a_persons_mouth(
    page: Page, running: Running
) -> None:
    async with ritornello.Client(running.url) as client:
        run = await client.new("refund", '{"function": "refund"}', after="1d")
        question = '{"key": "k", "text": "Refund 3 EUR?", "choices": ["yes"]}'
        await client.send(run.id, "ritornello.question", question)
        await client.send(run.id, "note", '{"choice": "yes", "by": "anna"}')
        await client.send(run.id, "deep", "[" * 20_000 + "]" * 20_000)
        for record in (
            '{"n": 1, "step": "app.ask", "value": {"text": "Refund all?", "question": 0}}',
            '{"n": 2, "receive": "ritornello.answer.0", "message": 1}',
        ):
            await client.append(run.id, record)
        await page.goto(f"{running.url}/#/sessions/{run.id}")
        await expect(page.get_by_text("Refund 3 EUR?").last).to_be_visible()
        await expect(page.get_by_text("Received the message note")).to_be_visible()
        await expect(page.get_by_text("has answered")).to_have_count(0)
        await page.get_by_role("button", name="Forget the message deep").click()
        await page.get_by_role("dialog").get_by_role("button", name="Forget").click()
        await expect(page.get_by_text("Messages not received yet")).to_be_hidden()

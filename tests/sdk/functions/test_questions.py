"""Questions that functions ask people."""

import asyncio
import time
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello import Client, Question
from ritornello.errors import BadRequest, Forbidden, QuestionClosed, RunParked
from ritornello.testing import LocalServer
from ritornello_api.security import new_token
from tests.api.security.files import entry
from tests.api.servers import cluster_of_three, server
from tests.sdk.functions.working import RunToEnd, asked, working

pytestmark = pytest.mark.live


@pytest.mark.parametrize("kills", [False, True])
def test_each_question_gets_its_own_answer(ritornello_server: LocalServer, *, kills: bool) -> None:
    app = ritornello.sync.App()

    @app.function
    def refund() -> list[str | None]:
        found = [app.ask("Refund?", ["Yes", "No"], timeout="3d") for _ in range(3)]
        app.sleep("1d")
        return found

    with ritornello_server.run(app) as running, ritornello_server.sync_client() as client:
        if kills:
            running.kill()
        run = refund.start(key="order-1")
        running.advance(0)
        (first,) = client.questions("refund")
        assert (first.text, first.choices, first.key) == ("Refund?", ("Yes", "No"), "order-1")
        assert run.status().summary.endswith("for an answer to: Refund?")
        assert not run.status().messages
        with pytest.raises(BadRequest, match="choice is 'maybe'; send one of 'Yes', 'No'"):
            client.answer(first.id, "maybe")
        client.answer(first.id, " yes")
        client.answer(first.id, "Yes")  # as after a lost answer
        running.advance(0)
        with pytest.raises(QuestionClosed, match="anybody has answered already: Yes"):
            client.answer(first.id, "No")
        (second,) = client.questions()
        running.advance("3d")
        with pytest.raises(QuestionClosed, match="no longer waits"):
            client.answer(second.id, "Yes")
        (third,) = client.questions()
        client.answer(third.id, "No")
        assert run.result() == ["Yes", None, "No"]
        with pytest.raises(QuestionClosed, match="its run has ended"):
            client.answer(third.id, "No")


@pytest.mark.quick
async def test_of_answers_at_the_same_time_only_one_counts(tmp_path: Path) -> None:
    """Two people answer at different nodes, at about the time when the run gives up."""
    async with cluster_of_three(tmp_path) as nodes, AsyncExitStack() as stack:
        app = ritornello.App(nodes[0].url)
        clients = [await stack.enter_async_context(Client(one.url)) for one in nodes]

        @app.function
        async def refund() -> str | None:
            return await app.ask("Refund?", timeout=until)

        async def answer(client: Client, question: Question, choice: str) -> str | None:
            try:
                await client.answer(question.id, choice)
            except QuestionClosed:
                return None
            return choice

        async def race(question: Question) -> set[str | None]:
            early_s = int(question.key) / 200
            await asyncio.sleep(question.until_ms / 1000 - time.time() - early_s)
            both = answer(clients[1], question, "yes"), answer(clients[2], question, "no")
            return set(await asyncio.gather(*both)) - {None}

        async with working(app):
            until = datetime.now(UTC) + timedelta(seconds=3)
            runs = await refund.start_many({str(one): () for one in (*range(8), 10_000)})
            await asyncio.sleep(1.5)
            questions = await clients[1].questions()  # on a busy machine, some may be missing
            counted = dict(zip(questions, await asyncio.gather(*map(race, questions)), strict=True))
            results = {run.key: await run.result() for run in runs}
    assert {one.key: found.pop() for one, found in counted.items() if len(found) == 1} == {
        key: result for key, result in results.items() if result
    }
    assert not any(counted.values())  # no question had two answers


async def test_the_audit_log_says_who_has_answered(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ritornello_api.audit")
    worker, anna, reader, stranger = (new_token() for _ in range(4))
    tokens = entry(worker) + entry(anna, "anna") + entry(reader, "reader", '["read"]')
    tokens += entry(stranger, "stranger", '["operate"]', 'themes = ["other"]')
    async with server(tmp_path, tokens=tokens) as node, AsyncExitStack() as stack:
        app = ritornello.App(node.url, token=worker)
        as_anna, as_reader, as_stranger = [
            await stack.enter_async_context(Client(node.url, token=one))
            for one in (anna, reader, stranger)
        ]

        @app.function(max_active=3)
        async def refund() -> str | None:
            return await app.ask("Refund?")

        async with working(app):
            run = await refund.start()
            (question,) = await asked(as_reader)
            assert not await as_stranger.questions()
            for client in (as_reader, as_stranger):
                with pytest.raises(Forbidden):
                    await client.answer(question.id, "yes")
            await as_anna.answer(question.id, "no")
            assert await run.result() == "no"
    lines = [one for one in caplog.records if getattr(one, "outcome", "") == "done"]
    assert [(one.who, one.getMessage(), one.details) for one in lines] == [
        ("worker", "themes_set_defaults", {"theme": "refund", "max_active": 3}),
        ("anna", "questions_answer", {"theme": "refund", "question": question.id, "choice": "no"}),
    ]


async def test_a_forgotten_answer_is_asked_for_again(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.function
    async def refund() -> str | None:
        choice = await app.ask("Refund?")
        await app.sleep("1d")
        return choice

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await refund.start()
        await client.answer((await asked(client))[0].id, "yes")
        await running.advance(0)
        await run.rewind(to=0)  # the answer counts again
        await running.advance(0)
        assert not await client.questions()
        (received,) = (one for one in await run.steps() if one.kind == "message")
        await run.forget(received.message)
        await client.answer((await asked(client))[0].id, "no")
        assert await run.result() == "no"


@pytest.mark.parametrize("way", ["race", "cancel", "restart"])
async def test_a_question_is_closed_when_its_run_no_longer_waits(
    app: ritornello.App, ritornello_server: LocalServer, way: str
) -> None:
    @app.function
    async def refund(*, is_first: bool = True) -> None:
        try:
            if is_first:
                question = asyncio.ensure_future(app.ask("Refund?"))
                other = asyncio.ensure_future(app.receive("withdrawn"))
                await (question if way == "cancel" else other)
                if way == "restart":
                    app.restart(is_first=False)
                question.cancel()
        except ritornello.Cancelled:
            other.cancel()
            await app.sleep("1d")
        await app.sleep("1d")

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await refund.start(key="a")
        await running.advance(0)
        (question,) = await client.questions()
        await (run.cancel() if way == "cancel" else refund.send("a", "withdrawn"))
        await running.advance(0)
        assert (await run.status()).due_ms is not None  # it sleeps
        assert not await client.questions()
        with pytest.raises(QuestionClosed):
            await client.answer(question.id, "yes")
        if way == "restart":
            assert len((await client.get(run.id)).messages) == 1  # the newest one always stays


async def test_a_long_list_has_pages(app: ritornello.App, ritornello_server: LocalServer) -> None:
    @app.function
    async def refund() -> None:
        await asyncio.gather(*[app.ask(f"Refund {one}?") for one in range(51)])

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        await refund.start_many([(), ()])
        await running.advance(0)
        await client.send(("other", "a"), "ritornello.question", "{", start="")
        found = await client.questions()
        assert len({one.id for one in found}) == len(found) == 102
        assert not await client.questions("other")


@pytest.mark.parametrize(
    ("text", "choices", "error"),
    [
        ("Refund?", "yes", "a list of texts"),
        ("Refund?", [True, False], "a list of texts"),
        (" ", ["yes"], "1 to 10,000 characters"),
        ("Refund?", [], "1 to 20 different choices"),
        ("Refund?", ["yes", "yes"], "1 to 20 different choices"),
    ],
)
async def test_a_wrong_question_is_refused(
    app: ritornello.App, run_to_end: RunToEnd, text: str, choices: Any, error: str
) -> None:
    @app.function(max_attempts=1)
    async def refund() -> None:
        await app.ask(text, choices)

    with pytest.raises(RunParked, match=error):
        await run_to_end(app, refund)


@pytest.mark.parametrize("is_answered", [False, True])
@pytest.mark.parametrize("text", ["Refund {:.2f} EUR?", "Refund {} cents?"])
async def test_a_question_that_has_changed_after_a_rewind_is_asked_again(
    ritornello_server: LocalServer, text: str, *, is_answered: bool
) -> None:
    app, prices = ritornello.App(), [300_000, 3000]

    @app.function
    async def refund() -> str | None:
        cents = await app.step(prices.pop)
        choice = await app.ask(text.format(cents / 100 if "EUR" in text else cents))
        await app.sleep("1d")
        return choice

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await refund.start()
        await running.advance(0)
        (old,) = await client.questions()
        if is_answered:
            await client.answer(old.id, "yes")
            await running.advance(0)
        await run.rewind(to=0)
        await running.advance(0)
        (new,) = await client.questions()
        assert new.text in {"Refund 3000.00 EUR?", "Refund 300000 cents?"}
        await client.answer(new.id, "no")
        assert await run.result() == "no"

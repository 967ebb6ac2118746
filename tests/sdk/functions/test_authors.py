"""The server alone says who did something, and a function's token is enough for its runs."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession
from click.testing import CliRunner

import ritornello
import ritornello.sync
from ritornello import Client
from ritornello.cli.main import ritornello as main
from ritornello.common.names import theme_number
from ritornello.errors import BadRequest, Forbidden
from ritornello.testing import LocalServer
from ritornello_api.runs.questions import Questions
from ritornello_api.security import new_token
from tests.api.security.files import entry
from tests.api.servers import server
from tests.sdk.functions.working import asked, stored, until, working

pytestmark = pytest.mark.live


ANSWER = "ritornello.answer.0"


def refunds(app: ritornello.App) -> Any:
    @app.function
    async def refund() -> str | None:
        choice = await app.ask("Refund?")
        await app.receive("end")
        return choice

    return refund


@pytest.mark.quick
async def test_no_client_can_send_an_answer(ritornello_server: LocalServer) -> None:
    app = ritornello.App()
    refund = refunds(app)
    async with (
        ritornello_server.run(app),
        ritornello_server.client() as client,
        ClientSession(ritornello_server.url) as http,
    ):
        run = await refund.start(key="a")
        (question,) = await asked(client)
        with pytest.raises(BadRequest, match="only the server sends answers"):
            await refund.send("a", ANSWER, {"choice": "yes", "by": "anna"})
        for name, text in (
            (ANSWER, '{"choice": "yes"}'),
            (ANSWER, '{"choice": null, "by": "anna"}'),
            (ANSWER, '{"choice": null, "choice": "yes"}'),
            (ANSWER, "[" * 5000),
            (ANSWER, ""),
            ("ritornello.answer.00", '{"choice": null}'),
            ("ritornello.answer.7", '{"choice": "yes", "by": "anna"}'),  # for a later question
        ):
            with pytest.raises(BadRequest, match="only the server"):
                await client.send(("refund", "new"), name, text, start="{}")
            send = {"op": "send", "id": run.id, "name": name, "data": text.encode()}
            (refused,) = await client._ask_all([{"op": "txn", "operations": [send]}])
            assert "only the server" in str(refused)
            fields = {"name": name, "text": text}
            for path, body in (
                (f"/v1/sessions/{run.id}/send", fields),
                ("/v1/themes/refund/keys/a/send", fields),
                ("/v1/txn", {"operations": [{"op": "send", "id": run.id, **fields}]}),
            ):
                async with http.post(path, json=body) as answer:
                    assert "only the server" in (await answer.json())["detail"]
        await client.answer(question.id, "no")
        await refund.send("a", "end")
        assert await run.result() == "no"


async def test_the_audit_log_says_who_has_repaired_a_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def lines() -> Iterator[tuple[object, ...]]:
        for one in caplog.records:
            if one.getMessage().startswith("runs_"):
                assert (one.details.pop("theme"), one.details.pop("id")) == ("refund", run.id)
                yield one.who, one.getMessage(), one.details
        caplog.clear()

    caplog.set_level("INFO", "ritornello_api.audit")
    worker, ben = new_token(), new_token()
    async with (
        server(tmp_path, tokens=entry(worker) + entry(ben, "ben")) as node,
        ClientSession(node.url, headers={"Authorization": f"Bearer {ben}"}) as http,
    ):
        app, bens = (ritornello.App(node.url, token=one) for one in (worker, ben))
        client, refund = await bens._opened(), refunds(bens)
        refunds(app)
        async with working(app):
            run = await refund.start()
            (question,) = await asked(client)
            await client.answer(question.id, "yes")
            await until(app, run, lambda it: it.phase == "stored" and b'"end"' in it.data)
        await run.forget(1)
        forgotten = ("ben", "runs_forget", {"message": 1, "question": question.id})
        replaced = ("ben", "runs_replace", {})
        assert [*lines()] == [replaced, ("ben", "runs_rewind", {"records": 0}), forgotten]

        await http.post(f"/v1/sessions/{run.id}/append", data='{"\\u0066orget": 1}')
        await client.append(run.id, '{"forget": 1}')
        call = {"text": '{"function": "refund"}', "taken": [1]}
        await client._ask_all([{"op": "replace", "id": run.id, **call}])
        assert [*lines()] == [forgotten, forgotten, replaced, forgotten]

        other = await client.new("other", "no run", after=0)
        await client.append(other.id, '{"forget": 1}')
        await client.append(run.id, '{"n": 1, "step": "say", "value": {"forget": 1}}')
        assert [*lines()] == [("ben", "runs_append", {})]


async def test_the_questions_of_one_run_are_found_without_reading_others(
    ritornello_server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    question = json.dumps({"key": "k", "text": "Refund?", "choices": ["yes"]})
    async with ritornello_server.client() as client, ClientSession(ritornello_server.url) as http:
        for key in "abc":
            await client.send(("refund", key), "ritornello.question", question, start="")
        id, read, of = (await client.get(("refund", "b"))).id, set(), Questions.of
        monkeypatch.setattr(Questions, "of", lambda it, id: read.add(id) or of(it, id))
        async with http.get("/v1/questions", params={"session": id}) as answer:
            assert [one["key"] for one in (await answer.json())["questions"]] == ["b"]
        assert read == {int(id, 16)}


async def command(url: str, token: str, line: str) -> str:
    env = {"RITORNELLO_TOKEN": token}
    done = await asyncio.to_thread(CliRunner().invoke, main, f"--url {url} {line}", env=env)
    assert done.exit_code == 0, (line, done.output)
    return done.output


async def test_the_token_of_a_function_is_enough_for_its_runs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "ritornello_api.audit")
    token, numbered = new_token(), new_token()
    tokens = entry(token, "pay", '["operate"]', 'themes = ["pay"]')
    tokens += entry(numbered, "numbered", '["operate"]', f"themes = [{theme_number('pay')}]")
    async with server(tmp_path, tokens=tokens) as node:
        app = ritornello.App(node.url, token=token, large_values=tmp_path / "large")

        @app.function(keep_steps=True, max_active=5)
        async def pay(parts: int) -> str | None:
            if not parts:
                return await app.step(str.upper, "part")
            await app.results(await pay.start_many([(0,)] * parts))
            app.emit("asking")
            await app.publish("state", "asking")
            return await app.ask("Pay?")

        client = await app._opened()
        async with working(app):
            run = await pay.start(2, key="a")
            assert await run.value("state") == "asking"
            await asked(client)
            await stored(app, run)
            await pay.send("a", "wrong")
            wrong = (await run.status()).messages[0].number
            for line in (f"runs forget pay/a {wrong}", "runs rewind pay/a --to 1 --yes"):
                await command(node.url, token, line)
            await client.answer((await asked(client))[-1].id, "yes")
            assert await run.result() == "yes"
            assert "asking" in await command(node.url, token, "runs follow pay/a")
            assert "app.ask" in await command(node.url, token, "runs show pay/a")
            await app.clean_large_values()
            assert not [one for one in caplog.records if one.getMessage() == "token_refused"]

            # This token is not for the kept steps.
            assert "returned" in await command(node.url, numbered, "runs show pay/a")
            assert "the token needs the theme steps.pay" in caplog.text
            assert await client.get(("steps.pay", run.id))
        async with Client(node.url, token=token) as client:
            with pytest.raises(Forbidden):
                await client.get(("steps.ship", run.id))

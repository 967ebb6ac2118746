"""Uses each feature with a marker in each value, and searches three nodes for these."""

import asyncio
from collections import defaultdict
from pathlib import Path

import pytest
from aiohttp import ClientSession

import ritornello
from ritornello import App, GivenUp, Later, Park
from ritornello.errors import RunParked
from tests.sdk.cli.commands import Shell
from tests.sdk.functions.working import stored, working
from tests.support.markers import files_in, marker, places_in, searched_cluster

pytestmark = pytest.mark.live


SECRET = "5e" * 32
PADDING = " " * 1_100_000


class Declined(Exception): ...


async def use_everything(urls, folder: Path, *, sealed: bool) -> tuple[dict[str, str], bytes]:
    """Returns the markers by feature, and the rows of the outbox."""
    import sqlalchemy  # noqa: PLC0415 - slow to import
    from sqlalchemy.orm import Session  # noqa: PLC0415

    from ritornello.sqlalchemy import Outbox  # noqa: PLC0415

    marks, causes, rounds = defaultdict(marker), [], []

    class Tenants(ritornello.Hooks):
        def carry(self):
            return {"tenant": marks["context"]}

    app = App(
        urls, large_values=folder / "large", hooks=[Tenants()], secrets=SECRET, errors="message"
    )

    def function(name, **options):
        return app.function(name=name + "_plain" * (not sealed), sealed=sealed, **options)

    async def look_up(_: dict) -> str:
        await app.publish("noted", marks["value of a step"])
        return marks["step"]

    def decline() -> None:
        raise Declined(marks["final error"])

    @function("echo")
    async def echo(text: str) -> str:
        return text

    @function("pay", final=Declined, keep_steps=True)
    async def pay(card: str, again: int) -> list:
        if again:
            app.restart(marks["restart"], 0)
        assert ritornello.current_run().context == {"tenant": marks["context"]}
        await app.step(look_up, {"card": card})
        large = await app.step(lambda: marks["large step"] + PADDING)
        with pytest.raises(Declined, match=marks["final error"]):
            await app.step(decline)
        await app.publish("state", marks["published"])
        children = await echo.start_many([(marks["child"],), (marks["large child"] + PADDING,)])
        found = [large, *await app.results(children), *[await app.receive("go") for _ in "ab"]]
        assert await app.ask("Go on?", ["yes"], timeout=0.01) is None
        return [marks["result"], *(one.strip() for one in found)]

    @function("alarm")
    async def alarm(cause: GivenUp) -> None:
        causes.append(cause.error_text)

    @function("fail", max_attempts=2, repeat_ms=10, on_give_up=alarm)
    async def fail(how: str) -> None:
        if how == "later":
            raise Later("1h", reason=marks[how])
        raise (Park if how == "park" else ValueError)(f"{marks[how]}: no\n{marks[how]}")

    @function("report", every="1s", max_attempts=1)
    async def report() -> str:
        rounds.append(None)
        if len(rounds) == 1:
            raise ValueError(marks["failed round"])
        return marks["round"]

    engine, tables = sqlalchemy.create_engine(f"sqlite:///{folder}/{sealed}"), sqlalchemy.MetaData()
    outbox = Outbox(app, engine, tables)
    tables.create_all(engine)
    with Session(engine) as session, session.begin():
        outbox.start_on_commit(session, echo.options(key="row"), marks["row"])
        outbox.start_on_commit(session, echo.options(key="big"), marks["large row"] + PADDING)
        rows = repr(session.execute(sqlalchemy.text("SELECT * FROM ritornello_outbox")).all())

    async with working(app), asyncio.timeout(120):
        run = await pay.start(marks["argument"], 1, key="a")
        assert await run.value("state") == marks["published"]
        await run.rewind(0)
        await pay.send("a", "go", marks["message"], idempotency_key=f"{sealed}")
        await pay.send("a", "go", marks["large message"] + PADDING)
        names = "result", "large step", "child", "large child", "message", "large message"
        assert await run.result() == [marks[one] for one in names]
        assert (await run.steps())[0].value == marks["step"]
        for how in ("error", "park"):
            with pytest.raises(RunParked, match=marks[how]):
                await (await fail.start(how, key=how)).result()
        while len(rounds) < 3 or len(causes) < 2 or not [one async for one in echo.runs(key="big")]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await stored(app, await fail.start("later"))
        assert f"{marks['error']}: no" in causes
        assert (await (await echo.get("big")).result()).strip() == marks["large row"]
        await echo.start(marks["large argument"] + PADDING, after="1h")
        assert (await app.clean_large_values()).used == 3  # that argument, and two results
    outbox.close()
    engine.dispose()
    return marks, rows.encode()


async def test_no_value_of_a_sealed_function_reaches_a_node(tmp_path, monkeypatch):
    async with searched_cluster(tmp_path / "nodes") as nodes:
        urls = nodes.cluster.urls
        plain, _ = await use_everything(urls, tmp_path, sealed=False)
        marks, rows = await use_everything(urls, tmp_path, sealed=True)

        async def command(*words):
            return await asyncio.to_thread(Shell(urls[0]), "runs", *words)

        typed = ("start", "echo", marks["typed"]), ("send", "fail/park", "go", marks["typed"])
        for words in (*typed, ("result", "pay/a")):
            refused = await command(*words)
            assert (refused.status, "RITORNELLO_SECRETS" in refused.errors) == (1, True)
        shown = await command("show", "fail/error")
        assert "ValueError: (sealed)" in shown.out
        assert "RITORNELLO_SECRETS" in shown.errors

        monkeypatch.setenv("RITORNELLO_SECRETS", SECRET)
        assert [(await command(*words)).status for words in typed] == [0, 0]
        assert marks["result"] in (await command("result", "pay/a")).out
        for run, names in {
            "pay/a": ("restart", "step", "final error", "message", "result"),
            "fail/park": ("park", "typed"),
            "fail/error": ("error",),
        }.items():
            shown = await command("show", run)
            assert [one for one in names if marks[one] not in shown.out] == []

        async with ClientSession(urls[0]) as http:
            body = {"args": [marks["over HTTP"]], "check": False}
            answer = await http.post("/v1/functions/echo/runs", json=body)
            assert (answer.status, "is sealed" in await answer.text()) == (400, True)

            text = marks["message over HTTP"]
            send = {"op": "send", "theme": "fail", "key": "park", "name": "go", "text": text}
            parked_id = (await (await http.get("/v1/runs?function=fail&key=park")).json())["runs"][
                0
            ]["id"]
            for path, fields in (
                (f"/v1/runs/{parked_id}/messages/go", text),
                (f"/v1/sessions/{parked_id}/send", {"name": "go", "text": text}),
                ("/v1/txn", {"operations": [send]}),
            ):
                answer = await http.post(path, json=fields)
                assert (answer.status, "is sealed" in await answer.text()) == (400, True), path

        everything = await nodes.everything() | files_in(tmp_path / "large") | {"rows": rows}
    assert {name: at for name, one in marks.items() if (at := places_in(everything, one))} == {}
    joined = b"".join(everything.values())
    assert [name for name, one in plain.items() if one.encode() not in joined] == []

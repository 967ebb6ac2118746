"""Searches the files, backups, logs and answers of three real nodes for erased runs."""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from ritornello import App
from ritornello.errors import RunNotFound, WrongPhase
from tests.sdk.functions.working import parked, stored, working
from tests.support.markers import files_in, marker, places_in, searched_cluster

pytestmark = pytest.mark.live


async def until_none(places: Callable[[], list[str]]) -> None:
    for _ in range(240):  # generous, for busy machines
        if not places():
            return
        await asyncio.sleep(0.25)
    assert places() == []


def shop(app: App, secret: str, is_busy: asyncio.Event, may_end: asyncio.Event) -> tuple:
    """Functions that put their argument into each kind of value."""
    failed = set()

    async def charge(text: str) -> str:
        app.emit(text)
        if text not in failed:
            failed.add(text)
            raise ConnectionError(text)
        return text * 2000  # several pages of SQLite

    async def outlast() -> str:
        is_busy.set()
        await may_end.wait()
        return secret

    @app.function(name="mail", max_attempts=1)
    async def mail(text: str, how: str = "") -> str:
        if how == "fail":
            raise ValueError(text)
        if how == "ask":
            await app.ask(text, ["yes", "no"])
        if how == "work":
            await app.step(outlast)
        return text * 100_000  # a large value

    @app.function(name="bill", keep=0, history="full")
    async def bill(text: str) -> str:
        await mail.start(text, "ask")
        await (await mail.start(text)).result()
        return text

    @app.function(name="order", keep_steps=True, repeat_ms=10)
    async def order(text: str, is_new: bool = True) -> str:  # noqa: FBT002
        if is_new:
            app.restart(text, is_new=False)
        await app.step(charge, text)
        await app.publish("note", await app.receive("paid"))
        return await (await bill.start(text)).result()

    @app.function(name="report", every="1d")
    async def report() -> str:
        return secret

    return order, mail, report


@pytest.mark.timeout(240)
async def test_no_file_backup_log_or_answer_has_an_erased_run(tmp_path: Path) -> None:
    secret, other, deleted = marker(), marker(), marker()
    is_busy, may_end = asyncio.Event(), asyncio.Event()
    async with searched_cluster(tmp_path / "nodes") as nodes:
        cluster = nodes.cluster
        app = App(cluster.urls[:2], large_values=tmp_path / "large", errors="message")
        order, mail, report = shop(app, secret, is_busy, may_end)
        async with working(app):
            while not [one async for one in report.runs()]:  # noqa: ASYNC110 - until it is declared
                await asyncio.sleep(0.1)
            with suppress(WrongPhase):  # the first run may have begun by itself
                await report.run_now()
            for text in (secret, other):
                run = await order.start(text, key=text, group=text)
                await order.send(text, "paid", text)
                assert await run.result() == text
            await parked(app, await mail.start(secret, "fail", group=secret))
            await mail.start(secret, "work", group=secret)
            await is_busy.wait()
            before = " ".join(await nodes.places_with(secret))
            for place in (
                "3/state.db",
                "3/history.db",
                "3/journal",
                "backup",
                "events",
                "output",
                "questions",
            ):
                assert place in before

            await cluster.kill("node-3")
            assert (await app.change_runs("erase", group=secret)).count == 3
            await (await report.get("schedule")).erase()
            assert places_in(await nodes.answers(), secret) == []
            await cluster.kill("node-2")  # before it has scrubbed its files
            await cluster.restart("node-2")
            await until_none(
                lambda: [one for one in places_in(nodes.files(), secret) if "node-3" not in one]
            )
            may_end.set()  # the worker must not send the result of this step

        assert places_in(files_in(tmp_path / "large"), secret)
        for _ in range(2):
            await app.clean_large_values(keep=0)
        assert not places_in(files_in(tmp_path / "large"), secret)

        run = await mail.start(deleted, key=deleted)
        await run.cancel()
        await run.delete()
        assert (await app.change_runs("erase", key=deleted)).found == 0
        await cluster.restart("node-3")  # from here on, the cluster is idle
        await until_none(lambda: places_in(nodes.files(), secret, deleted))
        everything = await nodes.everything()
        assert places_in(everything, secret, deleted) == []
        assert {"node-3/state.db", "node-3/history.db"} < {*places_in(everything, other)}
        assert b"runs_erased" in everything["logs"]
        assert b"still have erased" not in everything["logs"]
        assert await (await order.get(other)).result() == other


@pytest.mark.timeout(240)
async def test_an_erasure_by_group_takes_all_that_its_runs_have_begun(tmp_path: Path) -> None:
    marks, other = defaultdict(marker), marker()
    async with searched_cluster(tmp_path) as nodes:
        app = App(nodes.cluster.urls, errors="message")

        @app.function(name="note")
        async def note(text: str) -> str:
            return text + await app.receive("end")

        async def start_note() -> None:
            await note.start(marks["in a step"], key="step")
            await note.send(
                "sent", "more", marks["message of a step"], (marks["start of a step"],), group="ann"
            )

        @app.function(name="order")
        async def order() -> None:
            await app.step(start_note)
            await note.send(
                "body", "end", marks["message of a run"], (marks["start of a run"],), group="ann"
            )
            await app.receive("never")

        async with working(app), asyncio.timeout(120):
            await note.send("other", "end", other, (other,), group="bob")
            await note.send("chat", "end", marks["first"], (marks["first start"],), group="ann")
            await (await note.get("chat")).result()

            # The next run ends with two messages: one begins a third run, and one is parked.
            await note.send("chat", "more", marks["parked"], (marks["after a result"],))
            await note.send("chat", "more", marks["resent"], (marks["after an end"],))
            second = await note.get("chat")
            await second.send("end", "")
            await second.result()

            parent = await order.start(group="ann")
            await stored(app, parent)
            await (await note.get("body")).result()
            await parent.cancel()
            with pytest.raises(RunNotFound):
                await parent.result()
            for key in ("step", "sent"):  # the cancel has skipped them
                await note.send(key, "end", "")
                assert "mark" in await (await note.get(key)).result()

        before = await nodes.everything()
        assert [name for name, mark in marks.items() if not places_in(before, mark)] == []
        await app.change_runs("erase", group="ann")
        await until_none(lambda: places_in(nodes.files(), *marks.values()))
        after = await nodes.everything()
        assert places_in(after, *marks.values()) == []
        assert places_in(after, other)

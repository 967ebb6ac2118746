"""An erasure takes the jobs that a run has enqueued, in each way, and no others."""

import asyncio
from collections import Counter
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine

from ritornello import App, Park, Session
from ritornello.sqlalchemy import Outbox
from tests.api.http.client import Client, client
from tests.sdk.functions.working import ended, stored, working
from tests.support.markers import answers_of, files_in, marker, places_in
from tests.support.moves import Move, Place
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live

FATES = {"open": "stored", "parked": "parked", "kept": "done"}  # with their phases
JOBS_PER_FATE = 3 * 6 * 2  # two rounds and a child; six ways; with and without a key
ENDED_JOBS = "/v1/runs?ended=true&function=mail"
TRACE = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "tracestate": "a=" + "b" * 510}


class Shop:
    """`order` and its child enqueue jobs in each way, before and after a restart."""

    def __init__(self, url: str, database: Path) -> None:
        self.app = app = App(url)
        self.secret = marker()
        self.engine, metadata = create_engine(f"sqlite:///{database}"), MetaData()
        self.outbox = Outbox(app, self.engine, metadata)
        metadata.create_all(self.engine)

        @app.handler("mail")
        async def mail(_session: Session, text: str) -> str | Park:
            return Park(text) if text.startswith("parked") else text

        @app.function(name="order")
        async def order(name: str, ends: bool) -> None:
            await self.enqueue(f"{name} between steps")
            await app.step(self.enqueue, f"{name} in a step")
            await app.step(asyncio.to_thread, self.commit, f"{name} outbox")
            if name == "first round":
                await order.start("child", ends=True)
                app.restart("second round", ends)
            await mail.new("shared", key="shared", on_conflict="return_existing")
            await app.step(mail.new, "shared", key="shared", on_conflict="return_existing")
            if not ends:
                await app.receive("never")

        self.mail, self.order = mail, order

    def jobs(self, name: str) -> list[tuple[str, str | None, int]]:
        """The payload, key and delay of a job for each fate, with and without a key."""
        jobs = []
        for fate, has_key in product(FATES, (False, True)):
            text = f"{fate} {self.secret} {name}"
            jobs.append((text, text if has_key else None, 3600 * (fate == "open")))
        return jobs

    async def enqueue(self, name: str) -> None:
        for text, key, after in self.jobs(f"{name}, new"):
            await self.mail.new(text, key=key, after=after)
        for text, key, after in self.jobs(f"{name}, new_many"):
            await self.mail.new_many({key: text} if key else [text], after=after)

    def commit(self, name: str) -> None:
        for text, key, after in self.jobs(f"{name}, sync"):
            self.mail.sync.new(text, key=key, after=after)
        with self.engine.begin() as connection:
            for text, key, after in self.jobs(name):
                options = self.mail.options(key=key, after=after)
                self.outbox.start_on_commit(connection, options, text)


async def until_handled(http: Client) -> None:
    """Wait until each job has met its fate."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            jobs = (await http.get("/v1/themes/mail/sessions?limit=1000")).json["sessions"]
            phases = Counter(job["phase"] for job in jobs if job["key"] != "shared")
            if phases == dict.fromkeys(FATES.values(), JOBS_PER_FATE):
                return
            await asyncio.sleep(0.05)


@pytest.mark.timeout(240)
@pytest.mark.parametrize("ends", [False, True])
async def test_no_answer_or_file_has_a_job_of_an_erased_run(tmp_path: Path, ends: bool) -> None:
    other = marker()
    ids: set[str] = set()
    async with Place(tmp_path, Random(0)) as place:
        shop = Shop(place.url, tmp_path / "shop.db")
        await shop.mail.new(other, key="shared", after="1h")
        async with working(shop.app), client(place.running) as http:
            run = await shop.order.start("first round", ends, group="ann")
            await until_handled(http)
            await (ended if ends else stored)(shop.app, run)
        shop.outbox.close()
        shop.engine.dispose()

        await place.make(Move.RESTART)
        assert places_in(await answers_of(place.url, ids), shop.secret)
        assert (await shop.app.change_runs("erase", group="ann")).count == 1
        assert [job.key async for job in shop.app.client().list("mail")] == ["shared"]
        assert places_in(await answers_of(place.url, ids), shop.secret) == []

    files = files_in(place.directory)
    assert places_in(files, shop.secret) == []
    assert places_in(files, other)


async def test_the_history_of_a_removed_job_is_erased(ritornello_server: Any, http: Client) -> None:
    app = App()

    @app.handler("mail", history="full", keep=0)
    async def mail(_session: Session, _text: str) -> None: ...

    @app.function
    async def order() -> None:
        await app.step(mail.new, "ada", key="ada")

    async with ritornello_server.run(app) as running:
        run = await order.start()
        await running.advance("1s")
        assert not [job async for job in app.client().list("mail")]
        assert len((await http.get(ENDED_JOBS)).json["runs"]) == 1
        await run.erase()
        assert (await http.get(ENDED_JOBS)).json["runs"] == []


@pytest.mark.parametrize("trace", [{}, TRACE])
async def test_a_parent_changes_nothing_that_a_consumer_sees(
    http: Client, trace: dict[str, str]
) -> None:
    views = []
    for parent in ({}, {"parent": "f" * 16}):
        fields = {"text": "ada", "repeat_after": 0} | trace | parent
        created = await http.post("/v1/themes/mail/sessions", json=fields)
        view = (await http.get(created.headers["Location"])).json
        views.append({name: view[name] for name in view if name != "id" and "_ms" not in name})
    assert views[0] == views[1]
    assert views[1].items() >= trace.items()

    refused = await http.post("/v1/themes/mail/sessions?repeat_after=0&parent=nobody", b"")
    assert refused.status == 400


@pytest.mark.parametrize("fate", ["kept", "removed"])
@pytest.mark.parametrize("name", ["group", "key"])
async def test_a_filter_without_the_theme_finds_what_an_ended_job_has_left(
    ritornello_server: Any, http: Client, name: str, fate: str
) -> None:
    app = App()

    @app.handler("mail")
    async def mail(_session: Session) -> str:
        return "sent"

    async with ritornello_server.run(app) as running:
        for person in ("ann", "bob"):
            await app.client().new("mail", key=person, group=person, after="1h")
            await app.client().send(("mail", person), person, "unread")
        await running.advance("2h")
        if fate == "removed":
            await app.client().remove(("mail", "ann"))

        assert (await app.change_runs("erase", **{name: "ann"})).count == 1
        assert [job.key async for job in app.client().list("mail")] == ["bob"]
        parked = (await http.get("/v1/parked_messages")).json["messages"]
        assert [message["name"] for message in parked] == ["bob"]

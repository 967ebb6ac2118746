"""Erases seeded families of runs, and searches a node's answers and files for their data.

The runs are started in each way. Moves come before the erasure and after it. In the earlier
release, clients name no theme of a transaction, and one function has no worker. No backup from
before the erasure is restored after it: the manual says that this brings the runs back.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine

import ritornello
from ritornello import App
from ritornello.common.names import theme_number
from ritornello.sqlalchemy import Outbox
from ritornello.transport import theme_names
from tests.api.http.client import Client, client
from tests.sdk.functions.working import working
from tests.support.markers import answers_of, files_in, marker, places_in
from tests.support.moves import Move, Place, moves, seeds
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

Plan = dict[str, Any]
DOORS = ("start", "start_many", "outbox", "http", "new")
FUNCTIONS = ("relative", "unserved")


def plan_of(random: Random, depth: int = 2) -> Plan:
    """What a run does, and which children it starts."""
    children = [
        [random.choice(DOORS[:2]), random.choice(FUNCTIONS), plan_of(random, depth - 1)]
        for _ in range(random.randint(1, 2) if depth else 0)
    ]
    end = random.choice(["return", "wait", "give_up"])
    return {"children": children, "restarts": random.random() < 0.3, "end": end}


class Shop:
    """`relative` follows a plan. `unserved` is in the app `later`, which may have no worker."""

    def __init__(self, url: str) -> None:
        self.app, self.later = app, later = App(url), App(url)

        @later.function(name="unserved", keep_steps=True)
        async def unserved(text: str, _plan: Plan) -> str:
            return await later.step(str, text)

        @app.function(name="alarm")
        async def alarm(cause: ritornello.GivenUp) -> None:
            if not cause.group:
                await app.receive("seen")

        @app.function(name="relative", keep_steps=True, max_attempts=1, on_give_up=alarm)
        async def relative(text: str, plan: Plan) -> str:
            await app.publish("note", await app.step(str, text))
            if plan["restarts"]:
                app.restart(text, plan | {"restarts": False})
            for door, name, child in plan["children"]:
                if door == "start":
                    await self.functions[name].start(text, child)
                else:
                    await self.functions[name].start_many([(text, child)])
            if plan["end"] == "give_up":
                raise ValueError(text)
            if plan["end"] == "wait":
                await app.ask(text, ["yes", "no"])
            return text

        self.functions = {"relative": relative, "unserved": unserved}

    async def start(self, http: Client, door: str, name: str, text: str, plan: Plan) -> None:
        function, key = self.functions[name], f"{text}-{marker()}"
        if door == "start":
            await function.options(key=key, group=text).start(text, plan)
        elif door == "start_many":
            await function.start_many({key: (text, plan)}, group=text)
        elif door == "outbox":
            app = self.app if name == "relative" else self.later
            await asyncio.to_thread(commit, app, function.options(key=key, group=text), text, plan)
        elif door == "http":
            fields = {"args": [text, plan], "key": key, "group": text}
            assert (await http.post(f"/v1/functions/{name}/runs", json=fields)).status == 201
        else:
            call = json.dumps({"function": name, "args": [text, plan]}).encode()
            path = f"/v1/themes/{theme_number(name)}/sessions?key={key}&group={text}&repeat_after=0"
            assert (await http.post(path, call)).status == 201


def commit(app: App, *call: Any) -> None:
    """Start a run through an outbox."""
    engine, metadata = create_engine("sqlite:///shop.db"), MetaData()
    outbox = Outbox(app, engine, metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        outbox.start_on_commit(connection, *call)
    table = metadata.tables["ritornello_outbox"]
    starts = table.select().where(table.c.function != "")
    with engine.connect() as connection:
        until_sync(lambda: not connection.execute(starts).all())
    outbox.close()
    engine.dispose()


@asynccontextmanager
async def deployed(place: Place) -> AsyncIterator[tuple[Client, Shop]]:
    shop = Shop(place.url)
    with pytest.MonkeyPatch.context() as patch:
        if not place.is_new:
            patch.setattr(theme_names, "OPS", theme_names.OPS - {"txn"})
        try:
            async with client(place.running) as http:
                yield http, shop
        finally:
            for app in (shop.app, shop.later):
                await (await app._opened()).close()  # noqa: SLF001


async def until_idle(http: Client, function: str) -> None:
    while True:
        runs = (await http.get(f"/v1/runs?function={function}&limit=1000")).json["runs"]
        if not {one["phase"] for one in runs} - {"waiting", "parked"}:
            return
        await asyncio.sleep(0.05)


async def add_families(place: Place, random: Random, *texts: str) -> None:
    async with deployed(place) as (http, shop):
        for text in texts:
            door = random.choice(DOORS)
            # These two doors would give `unserved` its name.
            name = "relative" if door in {"start", "http"} else random.choice(FUNCTIONS)
            await shop.start(http, door, name, text, plan_of(random))
        async with working(shop.app):
            await until_idle(http, "relative")
            await until_idle(http, "alarm")
        if place.is_new and random.random() < 0.3:
            async with working(shop.later):
                await until_idle(http, "unserved")


async def erase(place: Place, secret: str, other: str) -> None:
    async with deployed(place) as (http, shop):

        async def spared() -> set[str]:
            sessions = (await http.get("/v1/sessions?limit=1000")).json["sessions"]
            return {one["id"] for one in sessions if other in str(one)}

        before = await spared()
        await shop.app.change_runs("erase", group=secret)
        assert await spared() == before


@seeds(7)
async def test_nothing_of_an_erased_family_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.chdir(tmp_path)
    random, secret, other = Random(seed), marker(), marker()
    planned = moves(random)
    # Seven seeds erase just before each move, and after all of them.
    erased_at = [*map(planned.index, Move), len(planned)][seed % 7]
    ids: set[str] = set()
    async with Place(tmp_path, random) as place:
        await add_families(place, random, secret, other, other)
        for move in planned[:erased_at]:
            await add_families(place, random, secret)
            await place.make(move)
        assert places_in(await answers_of(place.url, ids), secret)
        await erase(place, secret, other)
        # The search writes a checkpoint, so the next move comes first.
        for move in planned[erased_at:]:
            await place.make(move)
        assert places_in(await answers_of(place.url, ids), secret) == []
    assert places_in(files_in(place.directory), secret) == []
    assert places_in(files_in(place.directory), other)

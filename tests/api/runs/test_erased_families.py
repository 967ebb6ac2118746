"""Erases seeded families of runs, and searches a node's answers and files for their data.

The runs are started in each way. Before the erasure, the node restarts, or is restored from a
backup, and a function may get its first worker.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine

import ritornello
from ritornello import App
from ritornello.core import naming
from ritornello.names import theme_number
from ritornello.sqlalchemy import Outbox
from ritornello_api.commands.restore import restore
from tests.api.http.client import Client, client
from tests.api.servers import Running, one_node, running
from tests.markers import answers_of, files_in, marker, places_in
from tests.profiles import IS_LONG, SEED
from tests.sdk.functions.working import working
from tests.waiting import until_sync

pytestmark = [pytest.mark.live, pytest.mark.timeout(240)]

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

        @app.function(name="relative", keep_steps=True, attempts=1, on_give_up=alarm)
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
        function, key = self.functions[name], f"{text}-{door}"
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
async def served(directory: Path, cluster_id: str) -> AsyncIterator[tuple[Running, Client, Shop]]:
    settings = one_node(directory)
    # So that the stop has the time to scrub, also on a busy machine.
    node = replace(settings.node, cluster_id=cluster_id, stop_timeout_ms=120_000)
    async with running([replace(settings, node=node)]) as (one,), client(one) as http:
        shop = Shop(one.url)
        try:
            yield one, http, shop
        finally:
            for app in (shop.app, shop.later):
                await (await app.opened()).close()


async def until_idle(http: Client, function: str) -> None:
    while True:
        runs = (await http.get(f"/v1/runs?function={function}&limit=1000")).json["runs"]
        if not {one["phase"] for one in runs} - {"waiting", "parked"}:
            return
        await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    "seed", [pytest.param(SEED + n, marks=pytest.mark.dear) for n in range(40 if IS_LONG else 4)]
)
async def test_nothing_of_an_erased_family_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.chdir(tmp_path)
    random, secret, other = Random(seed), marker(), marker()
    directory, cluster_id = tmp_path / "first", "first"
    if seed % 4 < 3:  # as clients up to 0.7.0, which name no theme of a transaction
        monkeypatch.setattr(naming, "OPS", naming.OPS - {"txn"})
    async with served(directory, cluster_id) as (node, http, shop):
        for text in (secret, other):
            for door in random.sample(DOORS, 3):
                # These two doors would give `unserved` its name.
                name = "relative" if door in {"start", "http"} else random.choice(FUNCTIONS)
                await shop.start(http, door, name, text, plan_of(random))
        async with working(shop.app):
            await until_idle(http, "relative")
            await until_idle(http, "alarm")
        if random.random() < 0.3:
            async with working(shop.later):
                await until_idle(http, "unserved")
        backup = (await answers_of(node.url, set()))["backup"]
    if seed % 2:
        Path("backup.db").write_bytes(backup)  # noqa: ASYNC240 - small
        directory, cluster_id = tmp_path / "restored", "restored"
        words = f"--from backup.db --data-directory restored/node-1 --cluster-id {cluster_id}"
        await asyncio.to_thread(restore, words.split(), standalone_mode=False)

    async with served(directory, cluster_id) as (node, http, shop):
        ids: set[str] = set()
        assert places_in(await answers_of(node.url, ids), secret)
        path = "/v1/sessions?limit=1000"
        spared = [one for one in (await http.get(path)).json["sessions"] if other in str(one)]
        await shop.app.change_runs("erase", group=secret)
        answers = await answers_of(node.url, ids)
        assert places_in(answers, secret) == []
        assert {one["id"] for one in spared} <= {
            one["id"] for one in (await http.get(path)).json["sessions"]
        }
    assert places_in(files_in(directory), secret) == []
    assert places_in(files_in(directory), other)

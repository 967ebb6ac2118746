"""Erases one person after another from a seeded shop, in which all share some receivers.

These things must never happen:

- an answer has something of an erased group;
- something else is missing or has changed, such as a receiver that the person has started;
- a dry run changes something, or miscounts the runs and jobs of the group.
"""

import asyncio
from random import Random
from typing import Any

import pytest

from ritornello import App, Park, Remove, Session, Store
from tests.api.http.client import Client, token_holders
from tests.api.runs.calls import act
from tests.sdk.cli.commands import Shell
from tests.suite.tiers import slow_except
from tests.support.markers import marker
from tests.support.profiles import IS_LONG, SEED

pytestmark = pytest.mark.live

LISTS = {
    "sessions": "sessions?",
    "runs": "runs?ended=true&function=mail&",
    "messages": "parked_messages?",
}
FATES = ("kept", "parked", "removed", "follow-up", "waiting")
BARE = ("repeat_after=0", "repeat_after=3600", "hold=true")  # ready, stored and active


class Shop:
    """Each key and payload of a person has the person's marker, and no shared one has."""

    def __init__(self, url: str, http: Client, random: Random) -> None:
        self.app = app = App(url)
        self.http = http
        self.random = random

        @app.handler("mail", history="full")
        async def mail(_session: Session, order: tuple[str, str]) -> Any:
            person, fate = order
            await app.client().send(("tally", "all"), "sent", start=b"")
            if fate == "follow-up":
                await mail.new((person, "waiting"), group=person)
            elif fate == "parked":
                return Park(person)
            elif fate == "removed":
                return Remove()
            return Store("1d") if fate == "waiting" else person

        @app.function(name="ledger")
        async def ledger() -> None:
            while True:
                await app.receive("sale")

        @app.function(name="order")
        async def order(person: str, fate: str, ends: bool) -> None:
            await mail.new((person, fate), key=f"{person}-{await app.uuid()}")
            await ledger.send("seller", "sale", 1, start=())
            await app.step(ledger.send, "shop", "sale", 1, start=())
            await ledger.send(person, "sale", person, start=(), group=person)
            if not ends:
                await app.receive("never")

        self.mail = mail
        self.order = order

    async def add(self, person: str) -> None:
        random = self.random
        key = random.choice([None, "schedule", f"{person}-{random.random()}"])
        fate = random.choice(FATES)
        match random.choice(["run", "job", "job with a message", "bare"]):
            case "run":
                await self.order.start(person, fate, random.random() < 0.5, group=person)
            case "job":
                await self.mail.new((person, fate), group=person, after=random.choice([0, "7d"]))
            case "job with a message":
                job = await self.mail.new((person, fate), group=person, after="1m")
                await self.app.client().send(job.id, person, "unread")
            case _:
                theme = random.choice(["7", "bare"])
                query = f"group={person}&{random.choice(BARE)}" + (f"&key={key}" if key else "")
                payload = random.choice([person, f'{{"function":["{person}"]}}']).encode()
                await self.http.post(f"/v1/themes/{theme}/sessions?{query}", payload)

    async def entries(self) -> dict[tuple[str, str], Any]:
        """All that the cluster lists, with the data of each session."""
        entries = {}
        for name, path in LISTS.items():
            for entry in (await self.http.get(f"/v1/{path}limit=1000")).json[name]:
                entries[name, entry["id"]] = entry
                if name == "sessions":
                    entry["whole"] = (await self.http.get(f"/v1/sessions/{entry['id']}")).json
        return entries


async def erase(http: Client, query: str, *, dry_run: bool = False) -> dict[str, int]:
    page = await act(http, query, "erase", dry_run=dry_run)
    sums = {"count": page["count"], "skipped": len(page["skipped"])}
    while page["cursor"]:
        fields = {"id": page["id"], "dry_run": dry_run}
        page = await act(http, f"{query}&cursor={page['cursor']}", "erase", **fields)
        sums["count"] += page["count"]
        sums["skipped"] += len(page["skipped"])
    return sums


@pytest.mark.parametrize("seed", slow_except(range(SEED, SEED + (40 if IS_LONG else 3)), SEED))
async def test_an_erasure_takes_all_of_a_group_and_nothing_else(ritornello_server, http, seed):
    random = Random(seed)
    shop = Shop(ritornello_server.url, http, random)
    people = [marker() for _ in range(3)]
    async with ritornello_server.run(shop.app) as running:
        for _ in range(3):
            for person in random.choices(people, k=10):
                await shop.add(person)
            await running.advance("2m")
        async for job in shop.app.client().list("mail", phase="parked"):
            assert job.history[-1].reason in people
    for person in people:
        await shop.add(person)  # without a worker, these stay ready

    for person in people:
        before = await shop.entries()
        query = f"group={person}&limit={random.choice([1, 3, 100])}"
        ended = (await http.get(f"/v1/runs?ended=true&group={person}")).json["runs"]
        grouped = {entry["id"] for entry in ended} | {
            id for (name, id), entry in before.items()
            if name != "messages" and entry.get("group") == person
        }  # fmt: skip
        assert await erase(http, query, dry_run=True) == {"count": len(grouped), "skipped": 0}
        assert await shop.entries() == before

        await erase(http, query)
        others = {name: entry for name, entry in before.items() if person not in str(entry)}
        assert await shop.entries() == others
        for path in ("runs?ended=true&limit=1000", "run_counts?by=group"):
            assert person not in str((await http.get(f"/v1/{path}")).json)
    assert {entry.get("key") for entry in others.values()} == {"all", "seller", "shop"}


async def made(http: Client, theme: str, query: str) -> str:
    return (await http.post(f"/v1/themes/{theme}/sessions?repeat_after=0&{query}", b"")).json["id"]


async def left(http: Client) -> list[str]:
    return [session["id"] for session in (await http.get("/v1/sessions")).json["sessions"]]


@pytest.mark.parametrize(
    ("query", "is_erased"),
    [
        *((query, True) for query in ("group=ann", "key=k", "search=ann", "function=mail", "id=1")),
        ("group=ann&since=1d", True),
        ("group=ann&ended=false", True),
        ("group=ann&ended=true", False),
        ("group=ann&function=other", False),
        ("group=ann&key=other", False),
        ("group=ann&until=1d", False),
        ("group=ann&phase=ready", False),
        ("group=ann&reason=bounced", False),
        ("search=an", False),
        ("since=1d", False),
    ],
)
async def test_a_filter_takes_an_open_job_only_by_its_names(http, query, is_erased):
    job = await made(http, "mail", "group=ann&key=k")
    assert (await erase(http, query))["count"] == is_erased
    assert await left(http) == ([] if is_erased else [job])


async def test_a_restricted_token_erases_only_the_jobs_of_its_themes(tmp_path):
    async with token_holders(tmp_path, anna="admin", mailer='admin ["mail"]') as (_, anna, mailer):
        await made(anna, "mail", "group=ann")
        other = await made(anna, "bill", "group=ann")
        assert (await mailer.post(f"/v1/runs/{other}/erase")).status == 404
        assert (await erase(mailer, "group=ann"))["count"] == 1
        assert await left(anna) == [other]


async def test_the_command_counts_open_jobs(ritornello_server, http):
    for theme in ("mail", "mail", "7"):
        await made(http, theme, "group=ann")
    done = await asyncio.to_thread(Shell(ritornello_server.url), "runs", "erase", "--group", "ann")
    assert done.errors.splitlines() == [
        "found 3 runs or jobs; 3 can be erased",
        "open jobs that are removed: 2 mail, 1 7",
    ]
    assert await left(http) == []

"""Lists of runs, their filters, and what a token sees."""

import asyncio
from datetime import datetime
from pathlib import Path
from unittest.mock import patch

import pytest

import ritornello
from ritornello.testing import LocalServer
from ritornello_api.routes.runs.requests import time_in
from ritornello_api.runs.journals import Pacer, read
from ritornello_api.schemas.problems import Refusal
from ritornello_runs.records import record_of
from tests.api.http.client import Client, token_holders
from tests.api.runs.calls import listed

pytestmark = pytest.mark.live


async def test_open_runs_are_filtered(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    numbers = iter(["x", "1"])

    @app.function
    async def ship() -> None:
        await app.receive("paid")

    @app.function
    async def bill() -> None:
        await app.step(lambda: int(next(numbers)))
        await app.sleep("30d")

    async with ritornello_server.run(app) as running:
        await ship.start(key="Order-1", group="anna")
        await bill.start(key="order-1")
        await running.advance("3d")
        await ship.start(group="anna")
        await ship.start(after="1d")
        await running.advance(0)
    await http.post("/v1/themes/ship/sessions?hold=true", b'the "function" of a plain session')
    await http.post("/v1/themes/ship/sessions?hold=true", b'{"function":"ship","parent":"2"}')
    for query, ids in {
        "": "6 4 3 2 1",
        "function=ship&group=anna": "3 1",
        "function=other": "",
        "key=order-1": "2",
        "search=ORDER": "2 1",
        "search=nn": "3 1",
        "search=4": "4",
        "parent=2": "6",
        "phase=waiting": "3 1",
        "phase=planned": "4",
        "failed=true": "2",
        "failed=false": "6 4 3 1",
        "since=1d": "6 4 3",
        "until=1d": "2 1",
    }.items():
        assert await listed(http, query) == ids, query
    for wrong in ("phase=returned", "since=1d&until=2d", "failed=1", "key=", "parent=x", "a=b"):
        assert (await http.get(f"/v1/runs?{wrong}")).status == 400, wrong


async def test_children_have_their_short_arguments(
    ritornello_server: LocalServer, http: Client, app: ritornello.App
) -> None:
    @app.function
    async def pack(item: str) -> None:
        if item == "glass":
            raise ritornello.Park("it is broken")

    @app.function
    async def order() -> None:
        for item in ("tea", "x" * 5000, "glass"):
            await pack.start(item, key=item[:5])

    async with ritornello_server.run(app) as running:
        parent = await order.start()
        await running.advance(1)
        assert (await (await pack.get("glass")).status()).phase == "parked"
    (parked,) = (await http.get(f"/v1/runs?parent={parent.id}")).json["runs"]
    assert (parked["args"], parked["error"]) == (["glass"], "it is broken")
    ended = (await http.get(f"/v1/runs?parent={parent.id}&ended=true")).json["runs"]
    assert sorted(one.get("args", []) for one in ended) == [[], ["tea"]]


def test_times_are_read_as_people_type_them() -> None:
    def ms(date: str) -> int:
        return round(datetime.fromisoformat(f"{date}Z").timestamp() * 1000)

    now_ms = ms("2030-01-31T09:00")
    for date, texts in {
        "2030-01-30T09:00": ["1d", "1 day ago", "-24h", "86400", "2030-01-30 09:00 UTC"],
        "2030-01-30T00:00": ["Yesterday", "2030-01-30", "20300130"],
        "2030-01-31T08:00": ["2030-01-31T09:00+01:00", "2030-01-31T09:00:00 01:00", "1896076800"],
        "1970-01-01T00:00": ["999999w", "0001-01-01"],
    }.items():
        for text in texts:
            assert time_in({"since": text}, "since", now_ms) == ms(date), text
    dates = ("30.01.2030", "01/02/2030", "2030-02-30", "2026", "202612", "2026.12", "2026-12")
    for text in ("", "soon", "6M", "nan", "9" * 5000, "1896076800000000", "2030-1-30", *dates):
        with pytest.raises(Refusal):
            time_in({"since": text}, "since", now_ms)


async def test_a_token_sees_only_its_functions(tmp_path: Path) -> None:
    async with token_holders(tmp_path, own="call", other='admin ["bill"]') as (_, caller, stranger):
        for who, function in ((caller, "ship"), (stranger, "bill")):
            started = await who.post(
                f"/v1/functions/{function}/runs", headers={"Idempotency-Key": "1"}
            )
            assert started.status == 201
        assert (await listed(caller, ""), await listed(stranger, "")) == ("2 1", "2")
        for method, path, body in (
            ("GET", "?wait=60", None),
            ("GET", "/steps", None),
            ("POST", "/messages/paid", None),
            ("POST", "/cancel", {"force": True}),
            ("POST", "/rewind", {"to": 0}),
        ):
            hidden = await stranger.ask(method, f"/v1/runs/1{path}", json=body)
            missing = await stranger.ask(method, f"/v1/runs/9{path}", json=body)
            assert (hidden.status, hidden.json["detail"]) == (404, missing.json["detail"])
        for path in ("/v1/runs?function=ship", "/v1/functions/ship/keys/a"):
            assert (await stranger.get(path)).status == 403
        assert (await stranger.post("/v1/functions/ship/runs")).status == 403


@pytest.mark.parametrize(
    "records",
    [
        [b'{"forget":1}'] * 5000 + [b'{"rewind":0}'] * 5000,
        [b'{"n":1,"step":"a","value":"%s"}' % (b"x" * 1_000_000)] * 16,
    ],
    ids=["many", "large"],
)
async def test_a_long_journal_is_read_in_pieces(records: list[bytes]) -> None:
    reading = asyncio.ensure_future(read([b'{"function":"ship"}', *records], Pacer()))
    pacer = 0
    while not reading.done():
        pacer += 1
        await asyncio.sleep(0)
    assert (pacer > 15, reading.result().unknown_count) == (True, 0)


async def test_the_pages_of_a_long_timeline_need_one_reading_of_its_journal(
    http: Client, ritornello_server: LocalServer
) -> None:
    async with ritornello.Client(ritornello_server.url) as client:
        run = await client.new("long", b'{"function":"long"}', after=3600)
        for first in range(1, 301, 50):
            async with client.txn() as txn:
                for n in range(first, first + 50):
                    txn.append(run.id, b'{"n":%d,"step":"a","value":"%s"}' % (n, run.id.encode()))
        with patch("ritornello_runs.timeline.record_of", wraps=record_of) as decoding:
            for cursor in (0, 100, 200):
                page = await http.get(f"/v1/runs/{run.id}/steps?cursor={cursor}")
                assert page.json["steps"][-1]["number"] == cursor + 100
        assert decoding.call_count == 300
        await client.append(run.id, b'{"rewind":1}')
    assert (await http.get(f"/v1/runs/{run.id}/steps")).json["count"] == 1

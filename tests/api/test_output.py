"""Live output over WebSockets and as server-sent events: readers are told of missing chunks."""

import asyncio
import random
import re
from pathlib import Path

import pytest
from aiohttp import ClientSession

from ritornello_api.output import recent
from ritornello_api.output.recent import START, OutputPosition, Recent
from tests.api.http.client import token_holders
from tests.api.servers import Running, cluster_of_three
from tests.api.websocket.clients import Client, connect

pytestmark = pytest.mark.live


async def test_output_reaches_readers_at_every_node_without_the_log(tmp_path: Path) -> None:
    async with (
        cluster_of_three(tmp_path) as (first, second, third),
        connect(first) as worker,
        connect(second) as reader,
        ClientSession(third.url) as http,
    ):
        made = await worker.ask("new", theme="chat", key="a")
        held = {"id": made["id"], "epoch": made["epoch"]}
        stream = await http.get("/v1/themes/chat/keys/a/output")
        waiting = asyncio.ensure_future(reader.ask("follow", theme="chat", key="a", wait=30))
        chunks = ["secret\n\ndata: word", {"done": 0.5}]
        await worker.ask("emit", **held, number=0, output=chunks)
        answer = await waiting
        assert (answer["output"], answer["missed"], answer["place"]) == (chunks, 0, "1.2")
        await worker.ask("emit", **held, number=1, output=["repeated", "new"])
        await worker.ask("emit", **held, number=5, output=["after a gap"])
        await worker.ask("finish", **held, keep=60)
        assert [one for one in (await stream.text()).split("\n\n") if one not in {":", ""}] == [
            "retry: 1000",
            'id: 1.1\ndata: "secret\\n\\ndata: word"',
            'id: 1.2\ndata: {"done":0.5}',
            'id: 1.3\ndata: "new"',
            'id: 1.5\nevent: missed\ndata: {"count":2}',
            'id: 1.6\ndata: "after a gap"',
            'id: 1.6.done\nevent: ended\ndata: {"ended":"done"}',
        ]
        again = await http.get(
            f"/v1/sessions/{made['id']}/output", headers={"Last-Event-ID": "1.5"}
        )
        assert (await again.text()).count("data:") == 2
        assert (await worker.ask("get", id=made["id"]))["session"]["revision"] == 2
    files = [one for one in tmp_path.rglob("*") if one.is_file()]  # noqa: ASYNC240 - small files
    assert files
    assert not [one for one in files if b"secret\\n" in one.read_bytes()]


async def test_an_event_source_is_stopped_once_it_knows_the_end(node: Running, ws: Client) -> None:
    async with ClientSession(node.url) as http:
        made = await ws.ask("new", theme="chat")
        held, path = {"id": made["id"], "epoch": 1}, f"/v1/sessions/{made['id']}/output"

        async def after(last: str) -> tuple[int, list[str]]:
            response = await http.get(path, headers={"Last-Event-ID": last})
            return response.status, re.findall("id: (.*)", await response.text())

        await ws.ask("emit", **held, number=0, output=["half"], more=True)
        await ws.ask("park", **held, reason="broken")
        assert await after("1.1") == (200, ["1.1", "1.1.parked"])  # `missed`, and `ended`
        assert await after("1.1.parked") == (204, [])
        assert "ended" in await (await http.get(path, params={"from": "1.1.parked"})).text()
        await ws.ask("remove", id=made["id"])
        assert await after("1.1.parked") == (200, ["1.1", "1.1.removed"])
        assert await after("1.1.removed") == (204, [])
        assert (await after("1.1.soon"))[0] == (await after(".done"))[0] == 400


async def test_a_reader_that_does_not_read_is_told_what_it_missed(ws: Client) -> None:
    made = await ws.ask("new", theme="chat")
    held = {"id": made["id"], "epoch": made["epoch"]}
    for number in range(50):
        await ws.ask("emit", **held, number=number, output=["x" * 60_000], more=True)
    answer = await ws.ask("follow", id=made["id"], after="0.0")
    assert (answer["missed"], len(answer["output"])) == (50 - 17, 1)  # 17 fit into 1 MiB
    await ws.ask("remove", **held)
    last = await ws.ask("follow", id=made["id"], after="1.50", wait=30)
    assert (last["missed"], last["ended"]) == (None, "removed")  # it had announced more


async def test_wrong_requests_are_refused(tmp_path: Path) -> None:
    rights = {"worker": "operate", "other": 'read ["other"]'}
    async with token_holders(tmp_path, connect, **rights) as (_, ws, stranger):
        made = await ws.ask("new", theme="chat")
        held = {"id": made["id"], "epoch": made["epoch"], "number": 0}
        deep: list[object] = []
        for _ in range(64):
            deep = [deep]
        for chunks in (["x" * 65_536], ["x" * 60_000] * 5, [deep]):
            assert (await ws.error("emit", **held, output=chunks))["code"] == "bad_request"
        assert (await ws.error("emit", **held | {"epoch": 2}, output=[]))["code"] == "lease_lost"
        assert "such as 3.17" in (await ws.error("follow", id=made["id"], after="3"))["detail"]
        assert (await ws.error("follow", theme="chat", key="no"))["code"] == "session_not_found"
        await ws.ask("emit", **held, output=["private"])
        assert (await stranger.error("follow", id=made["id"]))["code"] == "forbidden"
        await ws.ask("remove", id=made["id"], epoch=made["epoch"])
        assert (await stranger.error("follow", id=made["id"]))["code"] == "forbidden"
        assert (await ws.ask("follow", id=made["id"]))["output"] == ["private"]


def test_a_reader_gets_each_chunk_once_or_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests get lost, are repeated and come late, workers die, and the reader changes nodes."""
    monkeypatch.setattr(recent, "SESSION_BYTES", 1500)
    monkeypatch.setattr(recent, "NODE_BYTES", 2000)
    exact = unknown = 0
    for seed in range(300):
        chance, nodes = random.Random(seed), [Recent(), Recent()]
        emitted: list[bytes] = []
        sent: list[tuple[OutputPosition, list[bytes], bool]] = []
        first, place, position = OutputPosition(1, 0), START, 0
        for _ in range(60):
            chunks = [b"%d" % (len(emitted) + one) for one in range(chance.randint(1, 3))]
            emitted += chunks
            has_more = chance.random() < 0.8
            sent.append((first, chunks, has_more))
            for node in nodes:
                # An epoch's first request always arrives: a node cannot detect a lost epoch.
                if not first.number or chance.random() < 0.9:
                    node.add(1, 7, first, chunks, has_more=has_more)
                old = chance.choice(sent)
                if chance.random() < 0.2 and old[0] < first:
                    node.add(1, 7, old[0], old[1], has_more=old[2])
                if chance.random() < 0.05:
                    node.add(
                        2, 7, OutputPosition(len(sent), 0), [b"another session"] * 6, has_more=False
                    )
                assert node.size_bytes <= 2000
            is_over = not has_more or chance.random() < 0.05
            first = (
                OutputPosition(first.epoch + 1, 0)
                if is_over
                else OutputPosition(first.epoch, first.number + len(chunks))
            )
            page = chance.choice(nodes).outputs[1].page(place) if chance.random() < 0.4 else None
            if page is None:
                continue
            places = [
                OutputPosition(at.epoch, at.number + n)
                for at, some, _ in sent
                for n in range(len(some))
            ]
            end = sum(one < page.place for one in places)
            assert page.chunks == emitted[end - len(page.chunks) : end], seed
            missed = end - len(page.chunks) - position
            assert missed >= 0, seed
            assert page.missed in {None, missed}, seed
            exact += bool(page.missed)
            unknown += page.missed is None
            place, position = page.place, end
    assert exact > 100
    assert unknown > 100

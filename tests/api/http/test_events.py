"""Streams of events over HTTP."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from aiohttp import ClientResponse, ClientSession

from ritornello_api.process.statuses import ExitStatus
from ritornello_api.routes.sessions import events as module
from ritornello_api.security import new_token
from ritornello_api.sessions import recent_events
from ritornello_api.settings.build import OperationSettings
from ritornello_state import encode
from ritornello_state.operations import New
from tests.api.http.client import Client
from tests.api.http.listing import new
from tests.api.http.raw import Slow
from tests.api.security.files import entry, swap
from tests.api.servers import HTTP, Running, server
from tests.support.waiting import until

pytestmark = pytest.mark.live


EVENTS = "/v1/events"
WAIT_S = 60.0


@dataclass
class Frame:
    """The lines of a stream up to an empty line."""

    id: str | None
    event: str | None
    data: Any
    comments: int
    retry_ms: int | None


class Stream:
    """Reads a stream as the standard describes it (WHATWG HTML, 9.2.6)."""

    def __init__(self, response: ClientResponse) -> None:
        self.response = response
        self.last_id = ""

    async def frame(self) -> Frame | None:
        """The next frame, with or without an event, or None at the end."""
        found = Frame(None, None, None, 0, None)
        has_any = False
        while line := await asyncio.wait_for(self.response.content.readline(), WAIT_S):
            text = line.decode().removesuffix("\n")
            if not text:
                self.last_id = found.id or self.last_id
                return found
            has_any = True
            name, _, value = text.partition(":")
            value = value.removeprefix(" ")
            match name:
                case "":
                    found.comments += 1
                case "id":
                    found.id = value
                case "event":
                    found.event = value
                case "data":
                    found.data = json.loads(value)
                case "retry":
                    found.retry_ms = int(value)
                case _:
                    raise AssertionError(f"a field {name!r}")
        assert not has_any, "it ends in the middle of a frame"
        return None

    async def next(self) -> Frame:
        """The next event."""
        while True:
            frame = await self.frame()
            assert frame is not None, "the stream has ended"
            if frame.event is not None:
                return frame

    async def take(self, count: int) -> list[Frame]:
        return [await self.next() for _ in range(count)]


@asynccontextmanager
async def following(
    client: ClientSession, last_id: str | None = None, **query: str
) -> AsyncIterator[Stream]:
    """Open a stream, and read its first frame."""
    headers = {} if last_id is None else {"Last-Event-ID": last_id}
    async with client.get(EVENTS, params=query, headers=headers) as answer:
        assert answer.status == 200, await answer.text()
        assert answer.headers["Content-Type"] == "text/event-stream"
        assert answer.headers["Cache-Control"] == "no-store"
        stream = Stream(answer)
        first = await stream.frame()
        assert first is not None
        assert first.retry_ms == 1000
        yield stream


def shown(frames: list[Frame]) -> list[tuple[str | None, str, int]]:
    return [(frame.event, frame.data["id"], frame.data["revision"]) for frame in frames]


async def test_each_change_of_a_session_is_an_event(client: ClientSession, caller: Client) -> None:
    async with following(client) as stream:
        session_id = await new(client, key="order-1", repeat_after=0)
        path = f"/v1/sessions/{session_id}"
        for verb, epoch in (
            ("acquire", None),
            ("append", 1),
            ("replace", 1),
            ("store?repeat_after=3600", 1),
            ("store?repeat_after=0", None),
            ("acquire", None),
            ("park", 2),
            ("unpark", None),
        ):
            assert (await caller.post(f"{path}/{verb}", epoch=epoch)).status == 200, verb
        assert (await caller.delete(path)).status == 200
        frames = await stream.take(13)
    assert [frame.event for frame in frames] == [
        *("created", "ready", "acquired", "appended", "replaced", "stored"),
        *("stored", "ready", "acquired", "parked", "stored", "ready", "removed"),
    ]
    for frame in frames:
        assert frame.data["id"] == session_id
        assert (frame.data["theme"], frame.data["key"]) == (7, "order-1")
        assert set(frame.data) == {"id", "theme", "key", "revision", "log_index", "at_ms"}
        assert frame.id is not None
        index, position = map(int, frame.id.split("."))
        assert frame.data["log_index"] == index
        assert position >= 0
    places = [recent_events.EventPosition.of(frame.id or "") for frame in frames]
    assert places == sorted(set(places), key=lambda place: place or recent_events.EventPosition(0))
    revisions = [frame.data["revision"] for frame in frames]
    assert revisions == sorted(revisions)


async def test_a_changed_policy_is_an_event(client: ClientSession, caller: Client) -> None:
    async with following(client) as stream:
        assert (await caller.patch("/v1/themes/7/policy", json={"lease_ms": 40_000})).status == 200
        frame = await stream.next()
    assert frame.event == "policy_changed"
    del frame.data["log_index"], frame.data["at_ms"]
    assert frame.data == {"id": None, "theme": 7, "key": None, "revision": None}


async def test_a_session_that_becomes_due_is_an_event(client: ClientSession) -> None:
    async with following(client, kind="ready") as stream:
        session_id = await new(client, repeat_after=1)
        assert shown([await stream.next()]) == [("ready", session_id, 1)]


async def test_a_new_stream_begins_with_the_next_event(client: ClientSession) -> None:
    await new(client)
    async with following(client) as stream:
        later = await new(client)
        assert shown([await stream.next()]) == [("created", later, 1)]


async def test_a_disconnected_client_continues_after_its_last_event(client: ClientSession) -> None:
    async with following(client) as stream:
        made = [await new(client) for _ in range(6)]
        frames = await stream.take(6)
    for number, frame in enumerate(frames):
        async with following(client, frame.id) as stream:
            later = await stream.take(5 - number)
            assert [one.data["id"] for one in later] == made[number + 1 :]
            assert later == frames[number + 1 :]
    # A client that has not received any event yet can also continue its stream.
    last = await new(client)
    async with following(client, stream.last_id) as stream:
        assert (await stream.next()).data["id"] == last


async def test_the_last_event_id_wins_over_the_start_in_the_url(client: ClientSession) -> None:
    """A browser reconnects with the same URL."""
    async with following(client) as stream:
        start = stream.last_id
        made = [await new(client) for _ in range(3)]
        frames = await stream.take(3)
    async with following(client, frames[1].id, **{"from": start}) as stream:
        assert (await stream.next()).data["id"] == made[2]
    async with following(client, "", **{"from": start}) as stream:
        assert [one.data["id"] for one in await stream.take(3)] == made


async def test_a_list_and_the_events_after_it_miss_nothing(client: ClientSession) -> None:
    first = await new(client)
    async with client.get("/v1/themes/7/sessions") as answer:
        index = answer.headers["Ritornello-Applied-Index"]
        assert [one["id"] for one in (await answer.json())["sessions"]] == [first]
    second = await new(client)
    async with following(client, **{"from": index}) as stream:
        assert (await stream.next()).data["id"] == second


async def test_a_stream_can_begin_with_the_last_events_and_their_times(
    client: ClientSession, caller: Client
) -> None:
    ids = [await new(client) for _ in range(4)]
    await caller.stored(8)
    created_ms = [(await caller.get(f"/v1/sessions/{one}")).json["created_ms"] for one in ids]
    for last, skipped in (("2", 2), ("1000", 0)):
        async with following(client, theme="7", kind="created", last=last) as stream:
            frames = await stream.take(4 - skipped)
        assert [frame.data["id"] for frame in frames] == ids[skipped:]
        assert [frame.data["at_ms"] for frame in frames] == created_ms[skipped:]

    # A client that reconnects repeats its query.
    async with following(client, frames[0].id, kind="created", last="1") as stream:
        assert (await stream.next()).data["id"] == ids[1]


async def test_events_of_one_batch_have_different_places(client: ClientSession) -> None:
    async with following(client) as stream:
        operations = [{"op": "new", "theme": 7, "repeat_after": 3600}] * 5
        async with client.post("/v1/txn", json={"operations": operations}) as answer:
            assert answer.status == 200, await answer.text()
        frames = await stream.take(5)
    assert len({frame.data["log_index"] for frame in frames}) == 1
    async with following(client, frames[2].id) as stream:
        assert await stream.take(2) == frames[3:]


async def test_events_can_be_filtered_by_theme_and_kind(client: ClientSession) -> None:
    async with (
        following(client, theme="8") as eight,
        following(client, theme="7,9", kind="removed,created") as others,
        following(client, kind="ready") as ready,
    ):
        made = {theme: await new(client, theme, repeat_after=0) for theme in (7, 8, 9, 10)}
        for session_id in made.values():
            async with client.delete(f"/v1/sessions/{session_id}") as answer:
                assert answer.status == 200
        assert [one.event for one in await eight.take(3)] == ["created", "ready", "removed"]
        frames = await others.take(4)
        assert [(one.event, one.data["theme"]) for one in frames] == [
            *(("created", 7), ("created", 9), ("removed", 7), ("removed", 9)),
        ]
        assert [one.data["theme"] for one in await ready.take(4)] == [7, 8, 9, 10]


@pytest.mark.parametrize(
    ("query", "detail"),
    [
        ({"from": "yesterday"}, "from is 'yesterday'"),
        ({"from": "-1"}, "an index of the log"),
        ({"theme": "1st"}, "'1st' is not a theme: a theme is a number"),
        ({"theme": ""}, "'' is not a theme"),
        ({"theme": "7,4294967296"}, "'4294967296' is not a theme"),
        ({"theme": "0" * 12 + "9" * 20}, "'000000000000999"),
        ({"theme": "7," + "0" * 5000}, "'000000"),  # more digits than `int` accepts
        ({"kind": "born"}, "created, appended, replaced"),
        ({"kind": ""}, "unknown kind ''"),
        ({"themes": "7"}, "unknown option 'themes'"),
    ],
)
async def test_invalid_options_are_refused(
    query: dict[str, str], detail: str, caller: Client
) -> None:
    answer = await caller.get(f"{EVENTS}?{urlencode(query)}")
    assert answer.status == 400
    assert detail in answer.json["detail"]


async def test_an_invalid_last_event_id_is_refused(client: ClientSession) -> None:
    async with client.get(EVENTS, headers={"Last-Event-ID": "abc"}) as answer:
        assert answer.status == 400
        assert "Last-Event-ID is 'abc'" in (await answer.json())["detail"]


async def test_a_head_request_opens_no_stream(running: Running, client: ClientSession) -> None:
    async with client.head(EVENTS) as answer:
        assert answer.status == 200
        assert answer.headers["Content-Type"] == "text/event-stream"
    assert not running.front.recent_events.followers


# Without events


async def test_without_events_comments_move_the_last_event_id(tmp_path: Path) -> None:
    async with (
        server(tmp_path, http=replace(HTTP, ping_ms=100)) as running,
        ClientSession(running.url) as client,
        following(client, theme="8") as stream,
    ):
        start = stream.last_id
        for _ in range(3):
            await new(client)
        while stream.last_id == start:
            frame = await stream.frame()
            assert frame is not None
            assert (frame.event, frame.data, frame.comments) == (None, None, 1)
        # The id also advances without events of theme 8.
        # So a client that reconnects needs no older events, which the node may have dropped.
        assert int(stream.last_id) > int(start)
        async with following(client, stream.last_id, theme="8") as again:
            session_id = await new(client, 8)
            assert (await again.next()).data["id"] == session_id


# Resync


async def many(running: Running, count: int, key_bytes: int = 0) -> None:
    """Create many sessions quickly."""
    left = count
    done = asyncio.Event()

    def answered(_: object) -> None:
        nonlocal left
        left -= 1
        if not left:
            done.set()

    for number in range(count):
        key = b"%0*d" % (key_bytes, number) if key_bytes else None
        running.front.gateway.submit(encode(New(7, key, repeat_after_ms=3_600_000)), answered)
        if number % 1000 == 0:
            await asyncio.sleep(0)
    await asyncio.wait_for(done.wait(), WAIT_S)


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> OperationSettings:
    """A history of a few events."""
    monkeypatch.setattr(recent_events, "EVENTS_MIN", 0)
    return OperationSettings(events_history=20)


async def test_a_client_whose_last_event_is_too_old_gets_resync(
    tmp_path: Path, small: OperationSettings
) -> None:
    async with (
        server(tmp_path, operation=small) as running,
        ClientSession(running.url) as client,
    ):
        async with following(client) as stream:
            await new(client)
            old = (await stream.next()).id
        for _ in range(30):
            await new(client)
        async with following(client, old) as stream:
            frame = await stream.next()
            assert frame.event == "resync"
            assert frame.id == str(frame.data["log_index"])
            # If the client now lists the sessions, the list shows all changes that it missed.
            async with client.get("/v1/themes/7/sessions") as answer:
                assert int(answer.headers["Ritornello-Applied-Index"]) >= int(frame.id)
                assert len((await answer.json())["sessions"]) == 31
            later = await new(client)
            assert (await stream.next()).data["id"] == later
        async with following(client, frame.id) as stream:
            assert (await stream.next()).data["id"] == later
        async with following(client, **{"from": "0"}) as stream:
            assert (await stream.next()).event == "resync"
            kept = [(await stream.next()).data["id"] for _ in range(5)]
            # After `resync`, the node sends the events that it remembers, oldest first.
            assert later not in kept


async def test_a_last_event_id_of_another_cluster_causes_a_resync(client: ClientSession) -> None:
    async with following(client, "999999999.0") as stream:
        assert (await stream.next()).event == "resync"
        later = await new(client)
        assert (await stream.next()).data["id"] == later


async def test_an_installed_snapshot_causes_a_resync_for_later_clients(
    running: Running, client: ClientSession
) -> None:
    async with following(client) as stream, following(client) as other:
        await new(client)
        await stream.next()
        await other.next()
        await until(
            lambda: running.front.gateway.applied_index == running.front.recent_events.end[0]
        )
        running.front.gateway.on_installed()
        later = await new(client)
        for one in (stream, other):
            # Both clients have seen all earlier events, so they need no resync.
            assert (await one.next()).data["id"] == later
    async with following(client, "1") as stream:
        assert (await stream.next()).event == "resync"


async def test_a_slow_reader_gets_resync_instead_of_a_queue(
    tmp_path: Path, small: OperationSettings
) -> None:
    async with server(tmp_path, operation=small) as running:
        slow = Slow(running, EVENTS)
        with closing(slow.socket):
            await until(lambda: running.front.recent_events.followers)
            for _ in range(5):  # more than the buffers of its connection hold
                await many(running, 5000, key_bytes=256)
                await asyncio.sleep(0.01)
            assert (
                running.front.recent_events.event_count <= 4096
            )  # at most the events of the last batch
            text = b""
            while b"event: resync" not in text:
                text = text[-100:] + await asyncio.wait_for(slow.read(), WAIT_S)


async def test_a_client_that_does_not_read_is_disconnected(tmp_path: Path) -> None:
    http = replace(HTTP, request_timeout_ms=500)
    operation = OperationSettings(events_history=1_000_000)
    async with server(tmp_path, http=http, operation=operation) as running:
        slow = Slow(running, EVENTS)
        with closing(slow.socket):
            await until(lambda: running.front.recent_events.followers)
            await many(running, 20_000, key_bytes=256)
            await until(lambda: not running.front.recent_events.followers)


async def test_a_disconnected_client_is_forgotten(running: Running, client: ClientSession) -> None:
    async with following(client), following(client):
        assert running.front.recent_events.followers == 2
        assert len(running.front.connections) == 2
    await until(lambda: not running.front.recent_events.followers)
    assert not running.front.connections


async def test_the_number_of_streams_is_limited(
    client: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "STREAMS_MAX", 1)
    async with following(client), client.get(EVENTS) as answer:
        assert answer.status == 429
        assert int(answer.headers["Retry-After"]) == 10
        assert (await answer.json())["code"] == "overloaded"


async def test_many_readers_get_all_events_in_the_same_order(
    running: Running, client: ClientSession
) -> None:
    async def read(stream: Stream) -> list[str | None]:
        return [frame.id for frame in await stream.take(3000)]

    async with (
        following(client) as one,
        following(client) as two,
        following(client) as three,
    ):
        reading = asyncio.gather(read(one), read(two), read(three))
        for _ in range(3):
            await many(running, 1000)
        found = await asyncio.wait_for(reading, WAIT_S)
    assert len(set(found[0])) == 3000
    assert found[0] == found[1] == found[2]


# Permissions


async def test_a_token_gets_events_of_its_own_themes_only(tmp_path: Path) -> None:
    tokens = {"some": new_token(), "all": new_token()}
    text = entry(tokens["some"], "some", '["read"]', 'themes = ["8-9"]')
    text += entry(tokens["all"], "all", '["operate"]')
    async with server(tmp_path, tokens=text) as running, ClientSession(running.url) as nobody:
        of = {name: {"Authorization": f"Bearer {token}"} for name, token in tokens.items()}
        async with (
            ClientSession(running.url, headers=of["some"]) as some,
            ClientSession(running.url, headers=of["all"]) as client,
        ):
            async with following(some) as stream, following(client) as whole:
                for theme in (7, 8, 10, 9):
                    await new(client, theme)
                assert [one.data["theme"] for one in await stream.take(2)] == [8, 9]
                assert [one.data["theme"] for one in await whole.take(4)] == [7, 8, 10, 9]
            async with some.get(EVENTS, params={"theme": "8,7"}) as answer:
                assert answer.status == 403
        async with nobody.get(EVENTS) as answer:
            assert answer.status == 401


async def test_removing_a_token_ends_its_stream(tmp_path: Path) -> None:
    token, other = new_token(), new_token()
    http = replace(HTTP, ping_ms=100)
    text = entry(token, "one", '["read"]')
    async with server(tmp_path, http=http, tokens=text) as running:
        headers = {"Authorization": f"Bearer {token}"}
        async with (
            ClientSession(running.url, headers=headers) as client,
            following(client) as stream,
        ):
            swap(tmp_path / "tokens.toml", entry(other, "other", '["read"]'))
            running.server.reload()
            frame = await stream.next()
            assert frame.event == "problem"
            assert (frame.data["code"], frame.data["retryable"]) == ("unauthenticated", False)
            assert await stream.frame() is None
        assert not running.front.recent_events.followers


# When the node stops


async def test_a_node_that_stops_says_so_at_once(tmp_path: Path) -> None:
    http = replace(HTTP, drain_ms=60_000)
    async with (
        server(tmp_path, http=http) as running,
        ClientSession(running.url) as client,
        following(client) as stream,
    ):
        session_id = await new(client)
        assert (await stream.next()).data["id"] == session_id
        leaving = asyncio.ensure_future(running.leave())
        frame = await stream.next()
        assert frame.event == "draining"
        assert frame.id is None
        assert await stream.frame() is None
        async with asyncio.timeout(WAIT_S):
            assert await leaving is ExitStatus.STOPPED


async def test_a_draining_node_opens_no_stream(running: Running, caller: Client) -> None:
    running.front.health.is_draining = True
    assert (await caller.get(EVENTS)).problem == (503, "draining")


@pytest.mark.parametrize("code", ["draining", "rate_limited", "timed_out"])
async def test_a_browser_is_told_when_to_reconnect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    """An `EventSource` never reconnects after any other status than 200."""
    per_second = 1 if code == "rate_limited" else 0
    http = replace(HTTP, requests_per_second=per_second)
    browser = {"Accept": "text/event-stream"}
    async with server(tmp_path, http=http) as running, ClientSession(running.url) as client:
        if code == "draining":
            running.front.health.is_draining = True
        elif code == "timed_out":
            monkeypatch.setattr(module, "_place", _late)
        else:
            await client.get("/v1/themes")
        async with client.get(EVENTS, headers=browser) as answer:
            assert (answer.status, answer.content_type) == (200, "text/event-stream")
            stream = Stream(answer)
            frame = await stream.frame()
            assert frame is not None
            assert (frame.event, frame.data["code"], frame.id) == ("draining", code, None)
            assert 0 < (frame.retry_ms or 0) <= 1001
            assert await stream.frame() is None
        if code == "draining":  # a permanent error keeps its status
            async with client.get(EVENTS, params={"kind": "x"}, headers=browser) as answer:
                assert answer.status == 400


def _late(*_: Any) -> None:
    raise TimeoutError


# Several nodes


async def test_all_nodes_send_the_same_events_and_a_client_can_switch_between_them(
    nodes: list[Running],
) -> None:
    async with (
        ClientSession(nodes[0].url) as first,
        ClientSession(nodes[1].url) as second,
        ClientSession(nodes[2].url) as third,
    ):
        clients = [first, second, third]
        async with following(first) as one, following(second) as two, following(third) as three:
            made = [await new(clients[number % 3]) for number in range(9)]
            received = [await stream.take(9) for stream in (one, two, three)]
        assert [frame.data["id"] for frame in received[0]] == made
        assert received[0] == received[1] == received[2]
        seen: list[str] = []
        place = None
        await new(clients[0])
        for number in range(9):
            async with following(clients[number % 3], place or received[0][0].id) as stream:
                frame = await stream.next()
                place = frame.id
                seen.append(frame.data["id"])
        assert seen[:8] == made[1:]

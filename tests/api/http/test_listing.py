"""Lists of sessions over HTTP."""

import asyncio
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import quote

import pytest
from aiohttp import ClientSession

from ritornello_api.http.cursors import cursor_in, cursor_text
from ritornello_api.sessions import listing
from tests.api.http.client import Client, token_holders
from tests.api.http.listing import LIST, get, ids, new, pages, refused
from tests.api.servers import Running

pytestmark = pytest.mark.live


@pytest.mark.parametrize("limit", [1, 2, 3, 7, 100])
async def test_pages_have_all_sessions_of_the_theme_in_order(
    client: ClientSession, limit: int
) -> None:
    made = [await new(client) for _ in range(7)]
    await new(client, theme=8)
    found = await pages(client, limit=limit)
    assert [one["id"] for page in found for one in page] == made
    assert all(len(page) <= limit for page in found)
    assert len(found) == -(-7 // limit)


async def test_an_unknown_theme_has_an_empty_list(client: ClientSession) -> None:
    assert await get(client) == {"sessions": [], "cursor": None}


async def test_sessions_are_shown_without_their_data(client: ClientSession) -> None:
    made = await new(client, key="order/1", priority=5)
    (shown,) = (await get(client))["sessions"]
    assert "chunks" not in shown
    assert (shown["id"], shown["theme"], shown["key"]) == (made, 7, "order/1")
    assert (shown["phase"], shown["priority"], shown["size_bytes"]) == ("stored", 5, 9)
    whole = await get(client, f"/v1/sessions/{made}")
    del whole["chunks"]
    assert shown == whole


async def test_a_list_can_be_had_as_msgpack(caller: Client) -> None:
    made = await caller.stored()
    answer = await caller.get(LIST, headers={"Accept": "application/msgpack"})
    assert answer.headers["Content-Type"] == "application/msgpack"
    assert [one["id"] for one in answer.msgpack["sessions"]] == [made]


async def test_sessions_are_found_by_phase(client: ClientSession, caller: Client) -> None:
    stored = await new(client)
    ready = await new(client, repeat_after=0)
    parked = await new(client, repeat_after=0, key="parked")
    active = await new(client, repeat_after=0, key="active")
    epoch = (await caller.post("/v1/themes/7/keys/parked/acquire")).json["epoch"]
    assert (await caller.post("/v1/themes/7/keys/parked/park", epoch=epoch)).status == 200
    await caller.post("/v1/themes/7/keys/active/acquire")
    expected = {"stored": stored, "ready": ready, "active": active, "parked": parked}
    for phase, session_id in expected.items():
        assert await ids(client, phase=phase) == [session_id]
        assert await ids(client, phase=phase, key_prefix="nobody") == []


async def test_sessions_are_found_by_the_prefix_of_their_key(client: ClientSession) -> None:
    keys = ["order-1", "order-2", "\u00f6rder", "invoice-1"]
    made = {key: await new(client, key=key) for key in keys}
    await new(client)
    assert await ids(client, key_prefix="order-") == [made["order-1"], made["order-2"]]
    assert await ids(client, key_prefix="order-2") == [made["order-2"]]
    assert await ids(client, key_prefix="\u00f6") == [made["\u00f6rder"]]
    assert await ids(client, key_prefix="rder") == []
    assert len(await ids(client, key_prefix="")) == 5


async def test_sessions_are_found_by_reason_and_age(client: ClientSession, caller: Client) -> None:
    for key, reason in (("a", "No answer"), ("b", "no route"), ("c", "")):
        await new(client, key=key)
        path = f"/v1/themes/7/keys/{key}"
        epoch = (await caller.post(f"{path}/acquire")).json["epoch"]
        assert (
            await caller.post(f"{path}/store?reason={quote(reason)}", epoch=epoch)
        ).status == 200
    never = await new(client, key="never tried")
    by_key = {one["key"]: one["id"] for one in (await get(client))["sessions"]}
    assert await ids(client, reason="NO ") == [by_key["a"], by_key["b"]]
    assert await ids(client, reason="answer", key_prefix="b") == []
    assert len(await ids(client, older_than="0")) == 4
    assert await ids(client, older_than="1h30m") == []
    assert never in await ids(client, phase="stored", older_than="0.0s")


async def test_the_line_of_a_handlers_error_matches_as_a_whole(
    client: ClientSession, caller: Client
) -> None:
    reasons = ("KeyError at notify.py:4", "KeyError at notify.py:41", "see notify.py:42")
    for number, reason in enumerate(reasons):
        await new(client, key=f"{number}")
        path = f"/v1/themes/7/keys/{number}"
        epoch = (await caller.post(f"{path}/acquire")).json["epoch"]
        await caller.post(f"{path}/store?reason={quote(reason)}", epoch=epoch)
    line_4, line_41, free_text = await ids(client)

    assert await ids(client, reason="Notify.py:4") == [line_4, free_text]
    assert await ids(client, reason="notify.py:41") == [line_41]
    assert await ids(client, reason="KeyError at notify.py:") == [line_4, line_41]


async def test_sessions_are_found_in_all_themes(
    client: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = [await new(client, theme, key=f"{key}") for theme in (7, 8, 9) for key in range(3)]
    everywhere = "/v1/sessions"
    for limit in (1, 2, 3, 4, 100):
        found = await pages(client, path=everywhere, limit=limit)
        assert [one["id"] for page in found for one in page] == made
        assert all(len(page) <= limit for page in found)
    assert await ids(client, path=everywhere, key="1") == made[1::3]
    assert await ids(client, path=everywhere, key="1", phase="parked") == []
    assert await ids(client, key="1") == made[1:2]
    monkeypatch.setattr(listing, "PAGE_IDS", 2)
    found = await pages(client, path=everywhere, key="2")
    assert [one["id"] for page in found for one in page] == made[2::3]
    assert len(found) == 2


async def test_sessions_are_found_by_their_group(client: ClientSession) -> None:
    made = [await new(client, group=group) for group in ("a", "b", "a")]
    await new(client)
    assert await ids(client, group="a") == made[::2]


async def test_a_session_is_listed_once_while_others_are_created_and_removed(
    client: ClientSession,
) -> None:
    random = Random(1)
    stays, goes = [], []
    for _ in range(30):
        stays.append(await new(client))
        goes.append(await new(client))
    random.shuffle(goes)
    found: list[str] = []
    query: dict[str, Any] = {"limit": 7, "cursor": ""}
    while query["cursor"] is not None:
        page = await get(client, **{name: value for name, value in query.items() if value})
        found += [one["id"] for one in page["sessions"]]
        query["cursor"] = page["cursor"]
        for _ in range(3 if goes else 0):
            async with client.delete(f"/v1/sessions/{goes.pop()}") as answer:
                assert answer.status == 200
        await new(client)
    assert len(found) == len(set(found))
    assert set(stays) <= set(found)


async def test_a_search_for_rare_sessions_gives_short_pages(
    client: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "TURN_IDS", 4)
    monkeypatch.setattr(listing, "PAGE_IDS", 8)
    made = [await new(client, key=f"{number // 15}-{number}") for number in range(30)]
    found = await pages(client, key_prefix="1-")
    assert [one["id"] for page in found for one in page] == made[15:]
    assert found[0] == []
    assert len(found) == 4
    # In a phase without sessions, there is nothing to search.
    assert await pages(client, phase="parked") == [[]]


async def test_sessions_of_other_phases_count_for_the_length_of_a_search(
    client: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "PAGE_IDS", 8)
    for theme in (7, 8):
        await new(client, theme, repeat_after=0)
        for _ in range(8):
            await new(client, theme)
    found = await pages(client, "/v1/sessions", phase="ready")
    assert [len(page) for page in found] == [1, 1]


async def test_the_size_of_a_page_is_limited(
    client: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "PAGE_BYTES", 1500)
    made = [await new(client, key="k" * 200 + str(number)) for number in range(9)]
    found = await pages(client)
    assert [one["id"] for page in found for one in page] == made
    assert [len(page) for page in found] == [3, 3, 3]


async def test_the_node_does_other_work_during_a_search(
    running: Running, client: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "TURN_IDS", 2)
    for _ in range(20):
        await new(client)
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    counting = asyncio.ensure_future(count())
    page = await listing.page(
        running.front.gateway, listing.Query(listing.ListPosition(7), limit=100, key_prefix=b"none")
    )
    counting.cancel()
    assert page.sessions == []
    assert page.place is None
    assert turns >= 10


@pytest.mark.parametrize(
    ("query", "detail"),
    [
        ({"limit": "0"}, "limit is '0'"),
        ({"limit": "1001"}, "from 1 to 1000"),
        ({"limit": "ten"}, "limit is 'ten'"),
        ({"phase": "asleep"}, "one of stored, ready, active, parked"),
        ({"phase": ""}, "one of stored"),
        ({"cursor": ""}, "leave it out"),
        ({"cursor": "5"}, "leave it out"),
        ({"cursor": "\u00fc"}, "leave it out"),
        ({"cursor": "AgAAAAAAAAAD"}, "leave it out"),
        ({"cursor": "AQAAAAAAAAA"}, "leave it out"),
        ({"key_prefix": "x" * 4097}, "the maximum is 4096"),
        ({"limits": "5"}, "unknown option 'limits'"),
        ({"older_than": "5 months"}, "such as 90, 5m or 3d"),
        ({"consistency": "none"}, "linearizable"),
    ],
)
async def test_invalid_options_are_refused(
    client: ClientSession, query: dict[str, str], detail: str
) -> None:
    assert detail in await refused(client, **query)


@pytest.mark.parametrize("after", [0, 1, 2**48 - 1, 2**64 - 1])
def test_a_cursor_is_read_back_unchanged(after: int) -> None:
    assert cursor_in({"cursor": cursor_text(7, after)}, 0, 0) == (7, after)


async def test_a_token_lists_its_own_themes_only(tmp_path: Path) -> None:
    rights = {"reader": 'read ["8-9"]', "worker": "operate"}
    async with token_holders(tmp_path, **rights) as (running, reader, worker):
        _, seen, _ = [await worker.stored(theme) for theme in (7, 8, 10)]
        assert (await reader.get("/v1/themes/8/sessions")).status == 200
        assert (await reader.get(LIST)).problem == (403, "forbidden")
        page = (await reader.get("/v1/sessions")).json
        assert ([one["id"] for one in page["sessions"]], page["cursor"]) == ([seen], None)
        async with ClientSession(running.url) as nobody, nobody.get(LIST) as answer:
            assert answer.status == 401


async def test_any_node_returns_the_next_page(nodes: list[Running]) -> None:
    async with (
        ClientSession(nodes[0].url) as first,
        ClientSession(nodes[1].url) as second,
        ClientSession(nodes[2].url) as third,
    ):
        clients = [first, second, third]
        made = [await new(clients[number % 3]) for number in range(9)]
        found: list[str] = []
        cursors: list[Any] = [None]
        for number in range(5):
            query: dict[str, Any] = {"cursor": cursors[-1]} if cursors[-1] else {}
            page = await get(clients[number % 3], limit=2, **query)
            found += [one["id"] for one in page["sessions"]]
            cursors.append(page["cursor"])
        assert found == made
        assert cursors[-1] is None
        # A list with `consistency=stale` needs no other nodes.
        for running in nodes[1:]:
            await running.leave()
        assert await ids(first, consistency="stale") == made

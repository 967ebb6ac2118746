"""Lists of sessions with the newest first, and searches for a part of a key."""

import pytest
from aiohttp import ClientSession

from ritornello_api.sessions import listing
from tests.api.http.listing import LIST, get, ids, new, pages, refused

pytestmark = pytest.mark.live


EVERYWHERE = "/v1/sessions"


async def test_the_newest_sessions_come_first_on_all_pages(
    client: ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    themes = (7, 8, 7, 7, 9, 8, 7, 8, 9)
    made = [await new(client, theme, key=str(n)) for n, theme in enumerate(themes)]
    made.reverse()
    in_7 = [one for one, theme in zip(made, reversed(themes), strict=True) if theme == 7]
    for limit in (1, 2, 3, 100):
        assert await ids(client, EVERYWHERE, sort="newest", limit=limit) == made
        assert await ids(client, LIST, sort="newest", limit=limit) == in_7
    assert await ids(client, EVERYWHERE, sort="newest", key="4") == made[4:5]
    assert await ids(client, EVERYWHERE, sort="newest", phase="parked") == []

    page = await get(client, EVERYWHERE, sort="newest", limit=4)
    for removed in (made.pop(5), made.pop(4)):
        async with client.delete(f"/v1/sessions/{removed}") as answer:
            assert answer.status == 200
    await new(client, 9)  # newer than the whole list
    monkeypatch.setattr(listing, "TURN_IDS", 1)
    monkeypatch.setattr(listing, "PAGE_IDS", 2)
    rest = await pages(client, EVERYWHERE, sort="newest", cursor=page["cursor"])
    assert [one["id"] for some in rest for one in some] == made[4:]
    assert len(rest) > 1
    assert "write newest" in await refused(client, sort="oldest")


async def test_sessions_are_found_by_a_part_of_their_key(client: ClientSession) -> None:
    keys = ("order-1", "Reorder-2", "invoice-1", "\u00c4rger")
    made = [await new(client, theme, key=key) for theme, key in enumerate(keys, 7)]
    await new(client)
    assert await ids(client, EVERYWHERE, key_part="ORDER") == made[:2]
    assert await ids(client, EVERYWHERE, key_part="-1", sort="newest") == [made[2], made[0]]
    assert await ids(client, EVERYWHERE, key_part="\u00e4R") == made[3:]
    assert await ids(client, LIST, key_part="invoice") == []

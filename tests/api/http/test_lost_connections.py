"""Clients list the sessions that a lost connection still holds, and resume only these."""

from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession

from ritornello_api.security import new_token
from tests.api.http.listing import ids
from tests.api.security.files import entry
from tests.api.servers import Running, server
from tests.api.websocket.clients import connect

pytestmark = pytest.mark.live


ALL = "/v1/sessions"
NO_EPOCH = 2**53 - 1


async def test_lists_have_only_the_sessions_of_this_connection(running: Running) -> None:
    async with (
        connect(running) as first,
        connect(running) as second,
        ClientSession(running.url) as caller,
    ):
        made = [
            await first.ask("new", theme=theme, key=f"{theme}-{number}")
            for theme in (7, 8)
            for number in range(3)
        ]
        found = [one["id"] for one in made]
        await first.ask("new", theme=7, repeat_after=0)
        other = await second.ask("new", theme=8, key="other")
        mine = {"consumer": first.hello["consumer"]}
        for limit in (1, 2, 100):
            assert await ids(caller, ALL, limit=limit, **mine) == found
            assert await ids(caller, "/v1/themes/8/sessions", limit=limit, **mine) == found[3:]
        assert await ids(caller, ALL, consumer=second.hello["consumer"]) == [other["id"]]
        assert await ids(caller, ALL, key="8-1", **mine) == found[4:5]
        assert await ids(caller, ALL, key="other", **mine) == []
        assert await ids(caller, ALL, phase="ready", **mine) == []
        assert await ids(caller, ALL, consumer="node-1/1/1") == []

        await second.ask("resume", sessions=[_held(made[0])])
        assert await ids(caller, ALL, **mine) == found[1:]


async def test_an_unknown_epoch_takes_a_session_only_from_a_named_connection(
    running: Running,
) -> None:
    async with connect(running) as heir:
        async with connect(running) as lost:
            made = [await lost.ask("new", theme=7) for _ in range(2)]
            name = lost.hello["consumer"]
            lost.vanish()
        async with connect(running) as living:
            await living.ask("resume", sessions=[_held(made[0])])  # the session keeps its epoch
            asked = [{"id": one["id"], "epoch": NO_EPOCH} for one in made]
            theirs, taken = (await heir.ask("resume", sessions=asked, was=[name]))["sessions"]
            assert theirs["error"]["code"] == "lease_lost"
            assert (taken["id"], taken["epoch"]) == (made[1]["id"], 2)
            assert (await living.ask("append", **_held(made[0]), text="a"))["revision"] == 2


async def test_the_name_of_a_connection_gives_no_rights(tmp_path: Path) -> None:
    owner, other = new_token(), new_token()
    tokens = entry(owner) + entry(other, "other", '["operate"]', "themes = [8]")
    async with (
        server(tmp_path, tokens=tokens) as running,
        connect(running, token=owner) as holder,
        connect(running, token=other) as guesser,
        ClientSession(running.url, headers={"Authorization": f"Bearer {other}"}) as caller,
    ):
        secret, shared = [await holder.ask("new", theme=theme) for theme in (7, 8)]
        name = holder.hello["consumer"]
        assert await ids(caller, ALL, consumer=name) == [shared["id"]]
        asked = {"id": secret["id"], "epoch": NO_EPOCH}
        (refused,) = (await guesser.ask("resume", sessions=[asked], was=[name]))["sessions"]
        assert refused["error"]["code"] == "session_not_found"


def _held(session: dict[str, Any]) -> dict[str, Any]:
    return {"id": session["id"], "epoch": session["epoch"]}

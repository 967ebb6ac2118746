"""Reads the warnings of a node, and waits for them."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from ritornello_api.warnings import warning_list
from ritornello_api.warnings.rules import LEVELS
from ritornello_cluster import MemberStatus
from tests.api.http.client import Client
from tests.api.servers import READY_S


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(warning_list, "_POLL_S", 0.05)
    monkeypatch.setattr(warning_list, "_LASTING_MS", 0)


async def eventually(read: Callable[[], Awaitable[object]], expected: object) -> None:
    found = None
    try:
        async with asyncio.timeout(READY_S):
            while (found := await read()) != expected:  # noqa: ASYNC110 - over HTTP
                await asyncio.sleep(0.05)
    except TimeoutError:
        assert found == expected


async def listed(caller: Client, *codes: str) -> list[tuple[str, str | None]]:
    """The warnings with these codes: code, and node or theme."""
    found = (await caller.get("/v1/cluster")).json["warnings"]
    assert [one["level"] for one in found] == sorted(
        (one["level"] for one in found), key=LEVELS.index
    )
    chosen = [one for one in found if one["code"] in codes]
    return sorted((one["code"], one["node"] or one["theme"]) for one in chosen)


def member(name: str, **given: Any) -> MemberStatus:
    known = {"is_voter": True, "is_connected": True, "is_leader": False, "log_index": None}
    return MemberStatus(name, "", **(known | given))

"""Workers learn the cluster's level from their node."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello.functions.backend.cluster import ClusterBackend
from ritornello.testing import LocalServer
from ritornello.transport import levels
from ritornello.transport.frames import Message
from ritornello_state import levels as server_levels
from ritornello_state.levels import DEFAULTS_LEVEL, LEVEL
from tests.api.servers import REPLICA, server
from tests.api.websocket.clients import connect
from tests.sdk.functions.working import working
from tests.waiting import until


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The level of each activation."""
    found: list[int] = []
    make = ClusterBackend.__init__

    def noting(world: ClusterBackend, *arguments: Any) -> None:
        make(world, *arguments)
        found.append(world.level)

    monkeypatch.setattr(ClusterBackend, "__init__", noting)
    return found


def test_client_and_server_agree_on_the_levels() -> None:
    assert levels.NEWEST_LEVEL == LEVEL
    assert levels.INBOXES_LEVEL == server_levels.INBOXES_LEVEL
    for name in ("FUNCTIONS_LEVEL", "LINKS_LEVEL", "DECLARATIONS_LEVEL", "MARKERS_LEVEL"):
        assert getattr(levels, name) == getattr(server_levels, name)


def test_the_features_of_an_older_server_give_a_lower_bound() -> None:
    features = [(), ("heard", "was"), ("functions",), ("functions", "links")]
    assert [levels.level_in(Message(knows=one)) for one in features] == [1, 1, 3, 6]


@pytest.mark.live
def test_the_first_run_of_a_worker_knows_the_level(
    ritornello_server: LocalServer, seen: list[int]
) -> None:
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def ship() -> None: ...

    run = ship.start()
    with ritornello_server.run(app):
        run.result()
    assert seen == [LEVEL]


@pytest.mark.live
async def test_a_connected_worker_follows_a_rise(tmp_path: Path, seen: list[int]) -> None:
    async with server(tmp_path, replica=replace(REPLICA, level=DEFAULTS_LEVEL)):
        pass
    async with server(tmp_path) as node, connect(node) as ws:
        app = ritornello.App(node.url)

        @app.function
        async def ship() -> None: ...

        async with await app.opened(), working(app):
            await (await ship.start()).result()
            node.front.gateway._node.replica.membership._agreement_s = 0  # noqa: SLF001 - no waiting
            await until(lambda: node.front.gateway.level == LEVEL)
            await (await ship.start()).result()
        assert seen == [DEFAULTS_LEVEL, LEVEL]

        assert ws.hello["level"] == DEFAULTS_LEVEL
        await ws.ask("take", id=(await ws.ask("new", theme=7, repeat_after=0))["id"])
        assert await ws.push("level") == {"push": "level", "level": LEVEL}

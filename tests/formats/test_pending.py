"""What 0.11.0 has left pending at level 14 follows the rules of level 15 after the upgrade."""

from dataclasses import replace
from pathlib import Path

import pytest

import ritornello
from ritornello.errors import KeyConflict
from ritornello_cluster.offline.disk import read_node
from ritornello_state.levels import LEVEL_15
from tests.api.servers import REPLICA, one_node, running
from tests.formats.pending import CARTS, program
from tests.sdk.functions.working import working
from tests.state.driver import parked_messages
from tests.support import archives
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
async def node(tmp_path):
    directory = tmp_path / "data"
    archives.unpack(Path(__file__).parent / "level-14-pending" / "data.tar.xz", directory)
    identity = read_node(directory).identity
    settings = one_node(tmp_path, replica=replace(REPLICA, agreement_ms=0))
    own = replace(
        settings.node,
        data_directory=directory,
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
    )
    async with running([replace(settings, node=own)]) as (node,):
        await until(lambda: node.front.gateway.level >= LEVEL_15)
        yield node


def parked(node) -> list[bytes]:
    return [message.data for message in parked_messages(node.front.gateway.state)]


async def test_an_end_keeps_the_messages_of_a_session(node):
    async with ritornello.Client(node.url) as client:
        await client.unpark((CARTS, "parked"))
        for key in ("waiting", "parked"):
            await (await client.take((CARTS, key))).remove()

        # Level 14 kept a `start` only while a session was held or parked.
        assert parked(node) == [b"book", b"pen", b"cup"]
        following = await client.take((CARTS, "parked"))
        assert following.data == b"second"
        assert [message.data for message in following.messages] == [b"lamp"]


async def test_an_end_keeps_the_messages_of_a_run(node):
    app, effects = ritornello.App(node.url), []
    program(app, effects.append)
    async with working(app):
        await until(lambda: "ann said ['three', 'four']" in effects)
    assert next(text for text in effects if "said" in text) == "ann said ['one', 'two']"
    assert parked(node) == [b'"never received"']


async def test_cancelled_runs_clean_up_once(node):
    app, effects = ritornello.App(node.url), []
    functions = program(app, effects.append)
    async with await app._opened():  # noqa: SLF001
        with pytest.raises(KeyConflict):
            await functions.book.start("1A", key="cancelled")
        await (await functions.hold.get("open")).cancel()
        await functions.hold.send("open", "refunded")
        for key in ("cancelled", "undoing"):
            await functions.book.send(key, "refunded")

        async with working(app):
            await until(lambda: sum(text.startswith("close") for text in effects) == 3)
    assert sorted(text for text in effects if "said" not in text) == [
        *("close 1A", "close 2B", "close 3C"),
        *("release 1A", "release 3C"),
    ]

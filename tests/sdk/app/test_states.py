"""`Store(state=...)` and `session.timed_out`."""

from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello import Later, Store
from ritornello.errors import LimitExceeded
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live

ADA = ("talk", "ada")


def test_a_def_handler_gets_its_state_and_its_timeout(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()
    calls: list[tuple[str, bool]] = []

    @app.handler("talk")
    def talk(session: ritornello.sync.Session, text: str) -> None:
        calls.append((text, session.timed_out))
        if len(calls) == 3:
            raise Later("1m")
        if session.timed_out:
            session.remove()
        else:
            text += "".join(message.name for message in session.receive())
            session.store("1h", state=text)

    with ritornello_server.run(app) as running:
        talk.new("1", key="ada")
        running.advance("59m")
        app.client().send(ADA, "2")
        running.advance("59m")
        assert calls == [("1", False), ("1", False)]
        running.advance("3m")
    assert calls[2:] == [("12", True), ("12", True)]


async def test_a_message_after_a_timeout_gets_its_own_delivery(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.App()
    received: list[tuple[int, str]] = []

    @app.handler("talk")
    async def talk(session: ritornello.Session, timeouts: int) -> Store:
        if session.timed_out:
            if not session.messages:
                raise Later("1h")
            session.receive()[:0]
            return Store(state=timeouts + 1)
        received.extend((timeouts, message.name) for message in session.receive())
        return Store(state=timeouts, after="1m")

    client = app.client()
    async with ritornello_server.run(app) as running:
        await talk.new(0, key="ada")
        await running.advance("2m")
        await client.send(ADA, "late")
        await running.advance("1h")
    assert received == [(1, "late")]


async def test_a_handler_that_ignores_messages_keeps_its_pace(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.App()

    @app.handler("talk")
    async def poll(_session: ritornello.Session, count: int) -> Store:
        return Store(state=count + 1, after="1h")

    async with ritornello_server.run(app) as running:
        await app.client().send(ADA, "stray", start="0")
        await running.advance("150m")
        assert (await app.client().get(ADA)).data == b"3"


async def test_a_state_does_not_overwrite_an_unread_payload(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    @app.handler("talk")
    async def talk(_session: ritornello.Session, count: int) -> Store:
        return Store(state=count + 1)

    client = app.client()
    async with ritornello_server.run(app) as running:
        await talk.new(1, key="ada", after="1h")
        await client.new("talk", "7", key="ada", after=0, on_conflict="bring_forward")
        await running.advance("1s")
        parked = await client.get(ADA)
    assert (parked.phase, parked.chunks) == ("parked", (b"1", b"7"))


async def test_a_refused_state_keeps_the_messages(ritornello_server: LocalServer) -> None:
    async with ritornello.Client(ritornello_server.url) as client:
        await client.send(ADA, "said", start="old")
        async with await client.take(ADA) as session:
            list(session.receive())
            with pytest.raises(LimitExceeded, match="chunk_bytes"):
                await session.store(state=bytes(2**20 + 1))
            with pytest.raises(ValueError, match="state is empty"):
                await session.store(state="")
            await session.store(cause="failed")
        kept = await client.get(ADA)
    assert (kept.data, len(kept.messages)) == (b"old", 1)


@pytest.mark.parametrize("option", [{"cause": "failed"}, {"seen": 0}, {"pause_group": True}])
def test_only_a_completed_delivery_saves_a_state(option: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="`state` cannot be combined"):
        Store(1, state=[], **option)

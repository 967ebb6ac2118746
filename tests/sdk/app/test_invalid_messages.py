"""A message that `message.json` cannot read is parked, and its conversation continues."""

from typing import Any

import pytest
from aiohttp import ClientSession

import ritornello
import ritornello.sync
from ritornello import SessionMessage, Store
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live

ADA = ("tally", "ada")


def add(session: Any, total: int) -> Store:
    return Store(state=total + sum(message.json(int) for message in session.receive()))


async def add_async(session: Any, total: int) -> Store:
    return add(session, total)


def add_batch(sessions: Any, totals: list[int]) -> list[Store]:
    return list(map(add, sessions, totals))


@pytest.mark.parametrize(
    ("handler", "options"), [(add, {}), (add_async, {}), (add_batch, {"batch": 2})]
)
async def test_only_the_invalid_messages_are_parked(
    ritornello_server: LocalServer,
    ritornello_sync_client: ritornello.sync.Client,
    caplog: pytest.LogCaptureFixture,
    handler: Any,
    options: Any,
) -> None:
    app = ritornello.App()
    view = app.aio if handler is add_async else app.sync
    view.handler("tally", max_attempts=3, **options)(handler)
    client = app.client()
    for amount in ("SECRET", "1", '"2"', "4", "[]"):
        ritornello_sync_client.send(ADA, "add", amount, start="0")

    async with ritornello_server.run(app) as running, ClientSession(ritornello_server.url) as http:
        await running.advance("1s")
        tally = await client.get(ADA)
        assert (tally.phase, tally.data, tally.messages) == ("stored", b"5", ())
        assert await client.send(ADA, "add", "10") == 5

        async def parked_ids() -> list[str]:
            async with http.get("/v1/parked_messages") as response:
                return [message["id"] for message in (await response.json())["messages"]]

        first, *others = await parked_ids()
        assert len(others) == 2
        async with http.post(f"/v1/parked_messages/{first}/resend", json={}) as response:
            assert response.ok
        await running.advance("1s")
        *older, again = await parked_ids()
        assert (older, again != first) == (others, True)
        assert (await client.get(ADA)).data == b"15"

    lines = [one.message for one in caplog.records if getattr(one, "code", "") == "message_invalid"]
    assert len(lines) == 4
    assert lines[0] == "parking message 0 of session ada of tally: invalid message: it is not JSON"
    assert "SECRET" not in caplog.text


async def test_a_message_from_elsewhere_is_an_ordinary_failure(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.App()

    @app.handler("tally", max_attempts=1)
    async def tally(session: ritornello.Session) -> None:
        SessionMessage(number=session.receive()[0].number, name="add", data=b"?").json(int)

    async with ritornello_server.run(app) as running:
        await app.client().send(ADA, "add", "1", start="")
        await running.advance("1s")
        parked = await app.client().get(ADA)
    assert (parked.phase, len(parked.messages)) == ("parked", 1)


async def test_the_other_sessions_of_the_batch_keep_their_messages(
    ritornello_server: LocalServer, ritornello_sync_client: ritornello.sync.Client
) -> None:
    app = ritornello.App()
    app.sync.handler("tally", batch=2)(add_batch)
    client = ritornello_sync_client
    client.send(("tally", "bob"), "add", "2", start="0")
    client.send(ADA, "add", "?", start="0")  # it has the same number as Bob's message

    async with ritornello_server.run(app) as running:
        await running.advance("1m")
        ada = client.get(ADA)
        bob = client.get(("tally", "bob"))
    assert (ada.data, ada.messages, ada.history[0].cause) == (b"0", (), "shutdown")
    assert (bob.data, bob.messages, bob.history[0].cause) == (b"2", (), "failed")

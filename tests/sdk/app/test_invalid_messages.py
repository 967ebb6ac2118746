"""A message that is invalid, or in doubt after a `break`, stops its conversation."""

from dataclasses import dataclass
from typing import Any

import pytest
from aiohttp import ClientSession

import ritornello
import ritornello.sync
from ritornello import SessionMessage, Store
from ritornello.testing import LocalServer
from tests.sdk.unreceived import parked

pytestmark = pytest.mark.live

ADA = ("tally", "ada")
REASON = "invalid message 1 ('add'): cents is missing"


@dataclass
class Amount:
    cents: int


def add(session: Any, total: int) -> Store:
    return Store(state=total + sum(message.json(Amount).cents for message in session.receive()))


def add_two(session: Any, total: int) -> Store:
    for count, message in enumerate(session.receive()):
        if count == 2:
            break
        total += message.json(Amount).cents
    return Store(state=total)


def app_with(handle: Any, style: str) -> ritornello.App:
    async def handle_async(session: Any, total: int) -> Store:
        return handle(session, total)

    def handle_batch(sessions: Any, totals: list[int]) -> list[Store]:
        return list(map(handle, sessions, totals))

    app = ritornello.App()
    if style == "async":
        app.handler("tally")(handle_async)
    elif style == "batch":
        app.sync.handler("tally", batch=2)(handle_batch)
    else:
        app.sync.handler("tally")(handle)
    return app


@pytest.fixture
def client(ritornello_sync_client: ritornello.sync.Client) -> ritornello.sync.Client:
    """A client whose conversation with Ada has an invalid message between two valid ones."""
    for amount in ({"cents": 1}, {"Cents": "SECRET"}, {"cents": 4}):
        ritornello_sync_client.send(ADA, "add", amount, start="0")
    return ritornello_sync_client


def state_of(client: ritornello.sync.Client) -> tuple[Any, ...]:
    view = client.get(ADA)
    return view.phase, view.attempts, view.data, len(view.messages), view.history[-1].reason


@pytest.mark.parametrize("style", ["sync", "async", "batch"])
async def test_a_conversation_stops_until_its_invalid_message_is_set_aside(
    ritornello_server: LocalServer, client: Any, caplog: pytest.LogCaptureFixture, style: str
) -> None:
    app = app_with(add, style)
    async with ritornello_server.run(app) as running, ClientSession(ritornello_server.url) as http:
        await running.advance("1h")
        assert state_of(client) == ("parked", 1, b"0", 3, REASON)
        assert parked(client) == []

        async with http.post("/v1/themes/tally/keys/ada/park_message?number=1") as response:
            assert response.ok
        await running.advance(0)
        tally = client.get(ADA)

    assert (tally.phase, tally.data, tally.messages) == ("stored", b"5", ())
    assert parked(client) == [("add", b'{"Cents":"SECRET"}')]
    assert REASON in caplog.text
    assert "SECRET" not in caplog.text


def test_a_bare_worker_parks_the_session(client: Any) -> None:
    worker = ritornello.sync.Worker(client, concurrency=1)
    worker.on_handled(lambda _: worker.stop())
    worker.handler("tally")(lambda session: add(session, 0))
    worker.run()
    assert state_of(client) == ("parked", 1, b"0", 3, REASON)


async def test_an_acquired_session_is_parked(ritornello_server: LocalServer, client: Any) -> None:
    async with ritornello.Client(ritornello_server.url) as holder:
        with pytest.raises(ValueError, match="cents is missing"):
            async with holder.take(ADA) as session:
                add(session, 0)
    assert state_of(client) == ("parked", 1, b"0", 3, REASON)


@pytest.mark.parametrize("style", ["sync", "async", "batch"])
async def test_a_store_after_a_break_parks_the_session_with_all_its_messages(
    ritornello_server: LocalServer, ritornello_sync_client: Any, style: str
) -> None:
    for _ in range(6):
        ritornello_sync_client.send(ADA, "add", {"cents": 1}, start="0")
    async with ritornello_server.run(app_with(add_two, style)) as running:
        await running.advance("1h")
    *state, reason = state_of(ritornello_sync_client)
    assert state == ["parked", 1, b"0", 6]
    assert reason.endswith("loop over session.receive()[:count]")


async def test_a_message_from_elsewhere_is_an_ordinary_failure(
    ritornello_server: LocalServer, client: Any
) -> None:
    def handle(session: Any, _total: int) -> None:
        SessionMessage(number=session.receive()[0].number, name="add", data=b"?").json(int)

    async with ritornello_server.run(app_with(handle, "sync")) as running:
        await running.advance(0)
    assert client.get(ADA).history[-1].cause == "failed"


async def test_the_other_sessions_of_the_batch_continue(
    ritornello_server: LocalServer, client: Any
) -> None:
    for _ in range(2):  # the second has the number of Ada's invalid message
        client.send(("tally", "bob"), "add", {"cents": 1}, start="0")
    async with ritornello_server.run(app_with(add, "batch")) as running:
        await running.advance("1m")
    bob = client.get(("tally", "bob"))
    assert (bob.data, bob.messages) == (b"2", ())
    assert state_of(client) == ("parked", 1, b"0", 3, REASON)

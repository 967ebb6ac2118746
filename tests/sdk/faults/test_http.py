"""Calls over HTTP to nodes that hang, refuse, or end their streams."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from ritornello import Client, Event, Options
from ritornello.errors import ClientClosed, DeadlineExceeded, Outcome
from ritornello.testing import LocalServer
from tests.support.waiting import until
from tests.support.web_servers import web_server

pytestmark = pytest.mark.live


THEME = 131


class HungNode:
    """A node that accepts requests and never answers."""

    def __init__(self) -> None:
        self.requests: Counter[str] = Counter()
        self._is_over = asyncio.Event()
        self.url = ""

    async def answer(self, request: web.Request) -> web.Response:
        if request.path != "/v1/cluster":  # a new client first asks each node for its cluster
            self.requests[request.method] += 1
        await self._is_over.wait()
        return web.Response()

    def end(self) -> None:
        self._is_over.set()


class EndingNode:
    """A node that ends each stream of events at once. The node's address has a path."""

    def __init__(self) -> None:
        self.requests = 0
        self.url = ""

    async def answer(self, _: web.Request) -> web.Response:
        self.requests += 1
        return web.Response(body=b": soon over\n\n", content_type="text/event-stream")


@pytest.fixture
async def ending() -> AsyncIterator[EndingNode]:
    found = EndingNode()
    async with web_server(web.get("/behind/v1/events", found.answer)) as port:
        found.url = f"http://127.0.0.1:{port}/behind"
        yield found


@pytest.fixture
async def hung() -> AsyncIterator[HungNode]:
    found = HungNode()
    async with web_server(web.route("*", "/{path:.*}", found.answer)) as port:
        found.url = f"http://127.0.0.1:{port}"
        yield found
        found.end()


def client_of_both(hung: HungNode, local: LocalServer, silence_s: float) -> Client:
    return Client([hung.url, local.url], options=Options(silence_s=silence_s, close_s=0.5))


def try_first(client: Client, url: str) -> None:
    rest = client._core._rest
    assert rest is not None
    rest.nodes.favour(url)


async def create_session(local: LocalServer) -> None:
    async with local.client(Options(close_s=0.5)) as client:
        await client.new(THEME, after=0)


async def first_event(client: Client) -> Event:
    """Return the first event: `resync`, since the server no longer has the older events."""
    async with asyncio.timeout(60):
        async for event in client.events(THEME, after="0"):
            return event
    raise AssertionError("the stream of events has ended")


async def test_a_client_leaves_a_node_that_hangs(local: LocalServer, hung: HungNode) -> None:
    async with client_of_both(hung, local, silence_s=1) as client:
        try_first(client, hung.url)
        for _ in range(3):
            assert (await client.theme(THEME)).theme == THEME
        assert hung.requests == {"GET": 1}
        try_first(client, hung.url)
        assert (await client.set_policy(THEME, max_attempts=5)).policy.max_attempts == 5
        assert hung.requests == {"GET": 1, "PATCH": 1}


async def test_after_a_timeout_the_next_call_goes_to_another_node(
    local: LocalServer, hung: HungNode
) -> None:
    async with client_of_both(hung, local, silence_s=60) as client:
        try_first(client, hung.url)
        with pytest.raises(DeadlineExceeded):
            await client.theme(THEME, timeout=0.5)
        assert (await client.theme(THEME)).theme == THEME
        assert hung.requests == {"GET": 1}


async def test_a_request_that_is_not_retried_waits_until_its_timeout(
    local: LocalServer, hung: HungNode
) -> None:
    async with client_of_both(hung, local, silence_s=0.5) as client:
        try_first(client, hung.url)
        with pytest.raises(DeadlineExceeded) as raised:
            await client.transfer(timeout=1.5)
        assert raised.value.outcome is Outcome.UNKNOWN
        assert hung.requests == {"POST": 1}
        assert (await client.theme(THEME)).theme == THEME
        assert hung.requests["POST"] == 1


@pytest.mark.parametrize("is_change", [True, False])
async def test_closing_the_client_fails_requests_in_flight(
    hung: HungNode, *, is_change: bool
) -> None:
    async with Client(hung.url, options=Options(close_s=0.1)) as client:
        call = client.set_policy(THEME, max_attempts=5) if is_change else client.themes()
        calling = asyncio.ensure_future(call)
        await until(lambda: hung.requests)
    with pytest.raises(ClientClosed) as raised:
        await calling
    assert raised.value.outcome is (Outcome.UNKNOWN if is_change else Outcome.NOT_APPLIED)


async def test_events_come_from_another_node_if_one_hangs(
    local: LocalServer, hung: HungNode
) -> None:
    await create_session(local)
    async with client_of_both(hung, local, silence_s=1) as client:
        try_first(client, hung.url)
        assert (await first_event(client)).kind == "resync"
        assert hung.requests == {"GET": 1}


async def test_after_a_timeout_events_come_from_another_node(
    local: LocalServer, hung: HungNode
) -> None:
    await create_session(local)
    options = Options(timeout_s=0.5, close_s=0.5)
    async with Client([hung.url, local.url], options=options) as client:
        try_first(client, hung.url)
        with pytest.raises(DeadlineExceeded):
            await first_event(client)
        assert (await first_event(client)).kind == "resync"
        assert hung.requests == {"GET": 1}


async def test_streams_that_end_at_once_do_not_flood_their_node(ending: EndingNode) -> None:
    async with Client(ending.url, options=Options(close_s=0.1)) as client:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(2):
                async for _ in client.events(THEME):
                    pass
    # The backoff is up to 0.05 s, 0.1 s and so on.
    # Without a backoff, there would be thousands of requests.
    assert 2 <= ending.requests < 60


async def test_a_client_leaves_a_node_that_ends_its_stream(
    local: LocalServer, ending: EndingNode
) -> None:
    await create_session(local)
    async with Client([ending.url, local.url], options=Options(close_s=0.1)) as client:
        try_first(client, ending.url)
        assert (await first_event(client)).kind == "resync"
    assert ending.requests == 1


@pytest.fixture
async def refusing() -> AsyncIterator[str]:
    async def refuse(_: web.Request) -> web.Response:
        fields = {"code": "no_leader", "outcome": "not_applied", "retryable": True, "detail": "why"}
        return web.json_response(fields, status=503)

    async with web_server(web.get("/{path:.*}", refuse)) as port:
        yield f"http://127.0.0.1:{port}"


async def test_the_error_prefers_the_answer_of_a_node_to_a_failed_connection(refusing: str) -> None:
    options = Options(timeout_s=0.3, backoff_min_s=0.01, backoff_max_s=0.02)
    async with Client([refusing, "http://127.0.0.1:1"], options=options) as client:
        for _ in range(3):
            with pytest.raises(DeadlineExceeded, match=r"refused until the deadline: \w+: why"):
                await client.cluster()


async def test_the_error_has_the_reason_of_a_refused_connection(refusing: str) -> None:
    async with Client(refusing, options=Options(timeout_s=0.3)) as client:
        with pytest.raises(DeadlineExceeded, match=f"{refusing} refused the connection: why"):
            await client.new(THEME, b"", after=0)

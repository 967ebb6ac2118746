"""Clients do not follow redirects, because they would lose the token and the body."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import ProtocolError
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


@contextmanager
def redirecting(status: int, to: Callable[[str], str]) -> Iterator[tuple[str, list[str]]]:
    """A server that redirects each path. Yields its address, and a list of the requests."""
    asked = []

    class Handler(BaseHTTPRequestHandler):
        def answer(self) -> None:
            asked.append(f"{self.command} {self.path}")
            self.send_response(status)
            self.send_header("Location", to(self.path))
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = answer  # noqa: N815

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}", asked
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.fixture
def new() -> Iterator[str]:
    """The new address: another server of this test."""
    with redirecting(404, str) as (url, _):
        yield url.replace("http:", "https:")


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_an_error_names_the_new_address(new: str, status: int) -> None:
    with (
        redirecting(status, lambda path: new + path) as (url, asked),
        ritornello.sync.Client(url, token="rit_x") as client,  # noqa: S106 - not a token
    ):
        for call in (
            client.cluster,  # HTTP
            lambda: client.pause_theme("ship"),  # a POST
            lambda: client.new("ship", "x", after=0),  # a WebSocket
            lambda: next(iter(client.events())),
        ):
            with pytest.raises(ProtocolError) as caught:
                call()
            assert f"{url} redirects to {new}/v1/" in str(caught.value)
            assert f"use the address {new} instead" in str(caught.value)
            assert caught.value.outcome == "not_applied"
    assert {one.partition("?")[0] for one in asked} == {
        "GET /v1/cluster",
        "POST /v1/themes/ship/pause",
        "GET /v1/operate",
        "GET /v1/events",
    }


@pytest.mark.parametrize(
    ("given", "to", "advice"),
    [
        ("", "{new}/work{path}?next=/", "use the address {new}/work instead"),
        ("/work", "{new}{path}", "use the address {new}/work instead"),
        ("", "{new}", "use the address {new} instead"),
        ("", "/work{path}", "use the address {url}/work instead"),
        ("", "{path}/", "correct the address, or the proxy"),
        ("", "{new}/login?to=x", "correct the address, or the proxy"),
        ("", "https://[", "not a valid address"),
    ],
)
async def test_an_error_says_what_to_do(new: str, given: str, to: str, advice: str) -> None:
    with redirecting(301, lambda path: to.format(new=new, path=path)) as (url, asked):
        async with ritornello.Client(url + given) as client:
            with pytest.raises(ProtocolError, match="redirects to") as caught:
                await client.cluster()
            assert advice.format(new=new, url=url) in str(caught.value)
    assert asked == [f"GET {given}/v1/cluster"]


def test_the_command_line_names_the_new_address(new: str) -> None:
    with redirecting(308, lambda path: new + path) as (url, _):
        for command in (("status",), ("themes", "pause", "7"), ("sessions", "show", "1a")):
            found = Shell(url)(*command)
            assert found.status != 0
            assert f"use the address {new} instead" in found.errors

"""A browser, and the servers that it visits."""

import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import ritornello
from ritornello.testing.cluster import QUICK
from ritornello_api.dev import LocalCluster
from tests.api.http.client import Client, client
from tests.api.servers import Running, server
from tests.suite.needs import BROWSERS

if TYPE_CHECKING:
    from playwright.async_api import Page

# Prevent requests of the browser to other hosts.
_FLAGS = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
)


def launch_options() -> dict[str, object]:
    path = next(filter(None, map(shutil.which, BROWSERS)), None)
    assert path, "these tests need Chromium: apt-get install chromium-headless-shell"
    return {"executable_path": path, "args": _FLAGS}


@pytest.fixture
async def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[LocalCluster]:
    """One node, unless a test's parameter asks for more."""
    nodes = getattr(request, "param", 1)
    async with LocalCluster(tmp_path, nodes=nodes, http_port=0, arguments=QUICK) as found:
        await found.wait_until_ready()
        yield found


@pytest.fixture
async def running(tmp_path: Path) -> AsyncIterator[Running]:
    """A single node in the test's own process."""
    async with server(tmp_path) as found:
        yield found


@pytest.fixture
async def caller(running: Running) -> AsyncIterator[Client]:
    """A client that checks each answer."""
    async with client(running) as found:
        yield found


@pytest.fixture
def app(running: Running) -> ritornello.App:
    return ritornello.App(running.url, errors="message")


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    """An empty browser page. Uncaught errors and policy violations on it fail the test."""
    from playwright.async_api import async_playwright, expect  # noqa: PLC0415 - only for these tests

    expect.set_options(timeout=20_000)  # generous, for busy machines
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(**launch_options())
        found = await browser.new_page()
        errors: list[str] = []
        found.on("pageerror", lambda error: errors.append(str(error)))
        found.on(
            "console", lambda message: "Policy" in message.text and errors.append(message.text)
        )
        yield found
        await browser.close()
        assert not errors

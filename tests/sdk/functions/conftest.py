"""An app of the server in memory, and a way to do one run of a function."""

from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello.testing import LocalServer
from tests.sdk.functions.working import RunToEnd


@pytest.fixture
def app(ritornello_server: LocalServer) -> ritornello.App:
    """It stores messages, by which many tests tell errors apart. See `test_stored_errors.py`."""
    return ritornello.App(ritornello_server.url, errors="message")


@pytest.fixture
def run_to_end(ritornello_server: LocalServer) -> RunToEnd:
    """Does one run on the test's clock, and returns its result. `kills` kills after each step."""

    async def run(app: ritornello.App, function: Any, *args: Any, kills: bool = False) -> Any:
        async with ritornello_server.run(app) as running:
            if kills:
                running.kill()
            return await (await function.start(*args)).result()

    return run


@pytest.fixture
def run_to_end_sync(ritornello_server: LocalServer) -> RunToEnd:
    """Like `run_to_end`, for tests without an event loop."""

    def run(app: ritornello.sync.App, function: Any, *args: Any) -> Any:
        with ritornello_server.run(app):
            return function.start(*args).result()

    return run

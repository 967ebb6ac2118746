"""Stops the clients that a test has left open, as an `App` does.

They would reconnect for ever, and could reach the server of a later test that has the same port.
"""

import threading
from collections.abc import Generator

import pytest

from tests.suite.purity import effects_of_shared_fixtures


def _client_threads() -> set[threading.Thread]:
    return {one for one in threading.enumerate() if one.name == "ritornello"}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Function) -> Generator[None, object, object]:
    before = _client_threads()
    result = yield
    if not effects_of_shared_fixtures(item):  # or a client may belong to such a fixture
        for thread in _client_threads() - before:
            if (run := getattr(thread, "_target", None)) is not None:  # or it has just ended
                run.__self__.stop()  # the `CoreThread`
    return result

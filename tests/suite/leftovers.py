"""Stops the clients that tests and shared fixtures have left open, as an `App` does.

They would reconnect for ever, and could reach the server of a later test that has the same port.
"""

import threading
from collections.abc import Generator

import pytest

from tests.suite.purity import shared_fixtures_with_effects

# The thread of each open client, and the shared fixtures to which the client may belong.
_owners: dict[threading.Thread, list[pytest.FixtureDef]] = {}


def _client_threads() -> set[threading.Thread]:
    return {one for one in threading.enumerate() if one.name == "ritornello"}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Function) -> Generator[None, object, object]:
    before = _client_threads()
    result = yield
    # Fixtures of the whole session, such as databases, have no clients.
    shared = [one for one in shared_fixtures_with_effects(item) if one.scope != "session"]
    _owners.update(dict.fromkeys(_client_threads() - before, shared))
    for thread, fixtures in list(_owners.items()):
        if all(one.cached_result is None for one in fixtures):  # they have ended
            del _owners[thread]
            if (run := getattr(thread, "_target", None)) is not None:  # or it has just ended
                run.__self__.stop()  # the `CoreThread`
    return result

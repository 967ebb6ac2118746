"""Fails a test without the mark `live` if it sleeps, opens a socket or starts a process.

Such calls are only noted, because the code under test might catch an error. A sleep on a loop with
virtual time does not count.
"""

import asyncio
import inspect
import os
import socket
import subprocess
import threading
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager

import pytest
import uvloop

_REAL_LOOPS = (asyncio.SelectorEventLoop, uvloop.Loop)
_CALLS = {
    "sleeps": [(time, "sleep"), (asyncio, "sleep")],
    "opens a socket": [
        (socket.socket, "bind"),
        (socket.socket, "connect"),
        (uvloop.Loop, "create_connection"),
    ],
    "starts a process": [
        (os, "fork"),
        (os, "system"),
        (subprocess.Popen, "__init__"),
        (uvloop.Loop, "subprocess_exec"),
        (uvloop.Loop, "subprocess_shell"),
    ],
}
_of_fixtures: defaultdict[pytest.FixtureDef, set[str]] = defaultdict(set)


def _takes_real_time(seconds: float = 1, *_: object) -> bool:
    loop = asyncio._get_running_loop()  # noqa: SLF001 - None without a loop
    return seconds > 0 and (loop is None or type(loop) in _REAL_LOOPS)


def _is_importing() -> bool:
    """Some libraries try a socket when they are imported, which only the first test would see."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return any(one.f_code.co_filename == "<frozen importlib._bootstrap>" for one in frames)


@contextmanager
def _noting(found: set[str]) -> Iterator[None]:
    # These threads belong to other tests, for example to a server that they share.
    others = set(threading.enumerate()) - {threading.current_thread()}

    def noted(what: str, real: Callable) -> Callable:
        def call(*arguments: object, **options: object) -> object:
            counts = what != "sleeps" or _takes_real_time(*arguments)
            if counts and threading.current_thread() not in others and not _is_importing():
                found.add(what)
            return real(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for what, calls in _CALLS.items():
            for owner, name in calls:
                patch.setattr(owner, name, noted(what, getattr(owner, name)))
        yield


def shared_fixtures_with_effects(item: pytest.Function) -> list[pytest.FixtureDef]:
    by_name = item._fixtureinfo.name2fixturedefs  # noqa: SLF001 - there is no public way
    return [fixtures[-1] for fixtures in by_name.values() if _of_fixtures[fixtures[-1]]]


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef) -> Generator[None, object, object]:
    """The effects of a shared fixture count for each test that uses the fixture."""
    if fixturedef.scope == "function":
        return (yield)
    with _noting(_of_fixtures[fixturedef]):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None]:
    if item.get_closest_marker("live"):
        return (yield)
    found: set[str] = set()
    with _noting(found):
        yield
    for fixture in shared_fixtures_with_effects(item):
        found |= _of_fixtures[fixture]
    if found:
        what = " and ".join(sorted(found))
        pytest.fail(f"this test {what}, so it needs `@pytest.mark.live`", pytrace=False)
    return None


pytest_runtest_setup = pytest_runtest_call

"""Signals at each point of a blocking call.

Python runs a signal handler when a function begins, and after a built-in function returns. A
profile function is called at the same points, so it can stand in for the handler.
"""

import gc
import itertools
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from types import FrameType

import pytest

from ritornello import NoVerdictWarning
from ritornello.sessions import blocking_methods
from ritornello.sync import Client
from tests.api.servers import Running
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live


THEME = 7

# The locks of the standard library are not safe from signals.
SKIPPED = {"threading", "concurrent.futures._base", "contextlib", __name__}

CALLS: dict[str, Callable[[Client], object]] = {
    "over HTTP": lambda client: client.themes(timeout=60),
    "over WebSocket": lambda client: client.get((THEME, "key"), timeout=60),
}


@contextmanager
def signal_at(point: int, handler: Callable[[], object]) -> Iterator[list[str]]:
    """Call a handler at the point with this number. Yields a list that gets the point's name."""
    points, reached = itertools.count(), list[str]()

    def profile(frame: FrameType, event: str, _: object) -> None:
        if frame.f_globals["__name__"] in SKIPPED:
            return
        # When `run` begins, it already has a coroutine, and cannot yet catch an interrupt.
        is_point = event == "c_return" or (
            event == "call" and frame.f_code != blocking_methods.run.__code__
        )
        if is_point and next(points) == point:
            reached.append(f"{frame.f_code.co_qualname}, line {frame.f_lineno}")
            handler()

    gc.disable()  # otherwise, the finalizers of other tests have points too
    sys.setprofile(profile)
    try:
        yield reached
    finally:
        sys.setprofile(None)
        gc.enable()


def interrupt_everywhere(
    client: Client, call: Callable[[], object], error: type[BaseException] = KeyboardInterrupt
) -> None:
    """Interrupt a call at one point after another. The client must go on, without warnings."""

    def interrupt() -> None:
        raise error

    for point in itertools.count():
        with warnings.catch_warnings(record=True, action="always") as warned:
            # This warning is correct if the interrupt comes just before a session's `with` block.
            warnings.simplefilter("ignore", NoVerdictWarning)
            try:
                with signal_at(point, interrupt) as reached:
                    call()
            except error:
                pass
            else:
                assert not reached, "the interrupt was lost"
                break
            for one in CALLS.values():
                one(client)
        assert [str(one.message) for one in warned] == [], reached
    assert point > 10


@pytest.fixture
def client(sync_client: Client) -> Client:
    sync_client.new(THEME, key="key", after=60)
    return sync_client


@pytest.mark.parametrize("way", CALLS)
def test_ctrl_c_during_a_request(client: Client, way: str) -> None:
    CALLS[way](client)
    interrupt_everywhere(client, lambda: CALLS[way](client))


def test_an_error_of_a_signal_handler_is_not_taken_for_a_closed_loop(client: Client) -> None:
    client.themes()
    interrupt_everywhere(client, client.themes, RuntimeError)


def test_ctrl_c_leaves_no_stream_of_events_open(client: Client, sync_node: Running) -> None:
    def follow() -> None:
        with closing(client.events(THEME, after=0)) as events:
            next(events)
            sys.setprofile(None)  # the stream is only closed from here on

    follow()
    interrupt_everywhere(client, follow)
    until_sync(lambda: not sync_node.front.recent_events.followers)


def test_ctrl_c_leaves_no_session_held(client: Client) -> None:
    def work() -> None:
        with client.new(THEME) as session:
            session.append(b"x")
            session.remove()
        sys.setprofile(None)  # Python ignores an interrupt in the session's finalizer

    work()
    interrupt_everywhere(client, work)
    until_sync(lambda: not client.theme(THEME).active)


@pytest.mark.parametrize("way", CALLS)
def test_a_signal_handler_can_make_a_request(client: Client, way: str) -> None:
    for point in itertools.count():
        with signal_at(point, lambda: CALLS[way](client)) as reached:
            CALLS[way](client)
        if not reached:
            break
    assert point > 10

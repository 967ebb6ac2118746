"""Warns if a test starts a run in a cluster that is not its own."""

from ritornello.functions.execution.operations import calling_line
from ritornello.functions.log import test_urls, warn_once
from ritornello.functions.world.access import Backend


def warn_if_stray(backend: Backend, function: str) -> None:
    """Call this before a run without a parent is started."""
    if backend.rehearsal is not None:
        return
    if (test_urls and backend.addresses not in test_urls) or backend.is_real_in_test():
        text = (
            f"this test starts {function} at {backend.addresses}, not on its own server. Start it "
            "inside of `with ritornello_server.run(app):`, or `async with`"
        )
        warn_once(text, text, *calling_line(), is_test=True, kind=UserWarning)

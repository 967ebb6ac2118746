"""Warns if a test starts a run or writes in a cluster that is not its own."""

from ritornello.common.warning_classes import UsageWarning
from ritornello.functions.backend.access import AppBackend
from ritornello.functions.execution.operations import calling_line
from ritornello.functions.log import test_urls, warn_once


def warn_if_stray(backend: AppBackend, function: str) -> None:
    """Call this before a run without a parent is started."""
    if _is_stray(backend):
        _warn(f"starts {function} at {backend.addresses}, not on its own server. Start it")


def warn_of_stray_write(backend: AppBackend) -> None:
    """Call this before the app's client writes."""
    if _is_stray(backend):
        _warn(f"writes to {backend.addresses}, not to its own server. Use app.client()")


def _is_stray(backend: AppBackend) -> bool:
    if backend.test_environment is not None:
        return False
    return bool(test_urls and backend.addresses not in test_urls) or backend.is_real_in_test()


def _warn(mistake: str) -> None:
    text = f"this test {mistake} inside of `with ritornello_server.run(app):`, or `async with`"
    # A warning in a test is never logged, so it needs no code.
    warn_once(text, text, *calling_line(), is_test=True, kind=UsageWarning, code="")

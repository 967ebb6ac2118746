"""The log of durable functions, and warnings about their code."""

import os
import sys
import warnings
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from ritornello.common.log import Log
from ritornello.common.warning_classes import DeterminismWarning
from ritornello.sessions.session_base import HeldSession

log = Log("ritornello.functions")


class HandledBatch(NamedTuple):
    """A call of a batch handler with several sessions."""

    theme: str
    size: int


_Handled = tuple[str, str, str | None, int, HeldSession | None]

handled_session: ContextVar[_Handled | HandledBatch | None] = ContextVar(
    "ritornello_handled_session", default=None
)
"""In the handler of an app: the theme, id, key and attempt of its session, or its batch.

The last item is the session itself, except in a batch handler.
"""

shown: list[warnings.WarningMessage] = []
"""The warnings of the current test. The pytest plugin takes them from here."""

test_urls: set[str] = set()
"""The pytest plugin puts the address of the current test's server here."""

kit_urls: set[str] = set()
"""The addresses of all servers that the test kit has started in this process."""

_warned: set[Hashable] = set()


@contextmanager
def never_failing() -> Iterator[None]:
    """Surround work that only serves a warning. Its errors must fail no run and no call."""
    try:
        yield
    except Exception:
        log.debug("the guard cannot complete a warning", exc_info=True)


def warn_once(
    subject: Hashable,
    text: str,
    file: str,
    line: int,
    *,
    code: str,
    is_test: bool,
    kind: type[Warning] = DeterminismWarning,
) -> None:
    """Warn of a likely mistake in a line of code: once in each process, or in each test.

    A test gets no line in its log, and nothing for `-W error` or `recwarn`. The pytest plugin fails
    it afterwards for a `DeterminismWarning`. `code` is for the log.
    """
    test = os.environ.get("PYTEST_CURRENT_TEST") if "ritornello_pytest" in sys.modules else None
    if (subject, test) in _warned:
        return
    _warned.add((subject, test))
    if test:
        shown.append(warnings.WarningMessage(kind(text), kind, file, line))
    elif is_test:
        warnings.showwarning(kind(text), kind, file, line)
    else:
        log.warning("%s (%s, line %d)", text, file, line, extra={"code": code})

"""The time limit of an attempt, for handlers and functions."""

import asyncio

from ritornello.common.clock import now_s
from ritornello.errors import LeaseLost
from ritornello.functions.backend.interface import CANCEL_S, Hang
from ritornello.functions.log import log
from ritornello.sessions.session_base import HeldSession

_HANGS = "the stack of %s at its timeout (most recent call last):\n%s"
_UNSTOPPED = (
    "%s is over its time limit, but blocks and cannot be stopped. Its side effects may still "
    "occur, even during its next attempt. To stop such %s, use `ritornello run --isolate`"
)


class TimeLimit:
    """Fails an attempt after a time. With `--isolate`, its process is killed then."""

    def __init__(
        self, session: HeldSession, seconds: float, progress_s: float | None = None
    ) -> None:
        self._session = session
        self._held = session._core_held
        if session._limiter is not None:
            session._limiter(None, seconds, f"not done within {seconds:g} s")
        else:
            session.bound(progress=progress_s, total=seconds)
            # Add the watcher directly, because `watch` might call it in this thread.
            self._held.watchers[self._on_loss] = None

    def end(self) -> None:
        """Call this when the user's code has ended."""
        self._held.unwatch(self._on_loss)

    def _on_loss(self, loss: LeaseLost) -> None:
        """Called in the core's thread."""
        if loss.cause != "overdue":
            return
        if (left_s := self._held.bound_s + CANCEL_S - now_s()) > 0:
            asyncio.get_running_loop().call_later(left_s, self._warn_unless_ended)
        else:  # C code has held the GIL
            self._warn_unless_ended()

    def _warn_unless_ended(self) -> None:
        if self._on_loss in self._held.watchers:
            session = self._session
            log.warning(
                _UNSTOPPED,
                session._log_label,
                "handlers" if session._has_handler else "runs",
                extra={"code": "timeout_not_enforced"},
            )


def log_hang(label: str, hang: Hang) -> None:
    if hang.stack:
        log.warning(_HANGS, label, hang.stack, extra={"code": "timeout_stack"})

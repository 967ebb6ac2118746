"""What a worker does until a service that its work may need, such as a database, has responded.

It waits briefly, and then takes work, which may not use the service at all. Work that cannot
connect is handed back without a failure, because another worker may have the right settings.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

from ritornello.functions.core.interruptions import Later, Unreachable
from ritornello.functions.hooks import Hooks
from ritornello.functions.log import log
from ritornello.models import Cause
from ritornello.runs.lines import error_line
from ritornello.runs.masking import mask_credentials
from ritornello.runs.records import NEEDS_DATABASE
from ritornello.sessions.client import Client
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Park

_POLL_S = 0.01
_AGAIN_S = 1.0  # the pause between tries
_QUIET_S = 2.0  # the time before the first log line
_WAIT_S = 5.0  # the time before the worker takes work anyway
_WARN_EVERY_S = 60.0  # the time between log lines

# Set when an attempt begins: a connection may time out after the service has responded.
_unmet: ContextVar[Need | None] = ContextVar("ritornello_unmet", default=None)


class Need(Hooks):
    """A service that must respond once before a worker is ready, and before its errors count."""

    def __init__(
        self, name: str, ask: Callable[[], None], is_outage: Callable[[BaseException], bool]
    ) -> None:
        """`ask` raises an error if it gets no response. It may block for a long time."""
        self._name = name
        self._ask = ask
        self.is_outage = is_outage
        self.trouble = ""  # why the worker is not ready; empty once the service has responded

    def attempt(self, run: object) -> AbstractContextManager[object]:  # noqa: ARG002
        _unmet.set(self if self.trouble else None)
        return nullcontext()

    def handling(self, session: HeldSession) -> AbstractContextManager[object]:
        _unmet.set(self if self.trouble else None)
        raise_if_still_unmet(session.history)
        return nullcontext()

    def handling_batch(self, sessions: Sequence[HeldSession]) -> AbstractContextManager[object]:
        _unmet.set(self if self.trouble else None)
        for session in sessions:
            raise_if_still_unmet(session.history)
        return nullcontext()

    async def wait(self, client: Client, is_stopped: Callable[[], bool], noun: str) -> None:
        """Wait briefly for the service. A thread keeps retrying until the worker is stopped."""
        self.trouble = f"waiting for {self._name}"
        threading.Thread(
            target=self._try, args=(is_stopped,), name="ritornello-need", daemon=True
        ).start()

        begun_s = time.monotonic()
        for after_s, text in (
            (_QUIET_S, "this worker takes no %ss yet: %s"),
            (_WAIT_S, "this worker takes %ss, but hands back those that cannot connect: %s"),
        ):
            while time.monotonic() < begun_s + after_s:
                await client._bridge.wait(client._core.run(lambda: asyncio.sleep(_POLL_S)))
                if not self.trouble or is_stopped():
                    return
            log.warning(text, noun, self.trouble, extra={"code": "dependency_unavailable"})

    def _try(self, is_stopped: Callable[[], bool]) -> None:
        warned_s = time.monotonic()
        while not is_stopped():
            try:
                self._ask()
            except Exception as error:  # noqa: BLE001 - each driver has its own errors
                why = error_line(type(error).__name__, mask_credentials(str(error)))
                self.trouble = f"waiting for {self._name}: {why}"
            else:
                self.trouble = ""
                return

            if time.monotonic() > warned_s + _WARN_EVERY_S:
                warned_s = time.monotonic()
                log.warning(
                    "this worker is not ready: %s",
                    self.trouble,
                    extra={"code": "dependency_unavailable"},
                )
            time.sleep(_AGAIN_S)


def hand_back_for(error: BaseException | None) -> Unreachable | None:
    """What replaces an error of the current attempt, if an unmet need has caused it."""
    if isinstance(error, Unreachable):
        return error
    need = _unmet.get()
    # With `Park` and `Later`, the program has decided for itself.
    if need is None or not isinstance(error, Exception) or isinstance(error, Park | Later):
        return None

    causes: list[BaseException] = [error]
    for cause in causes:  # the list grows
        if need.is_outage(cause):
            log.warning(
                "the work is handed back, because it cannot connect: %s",
                need.trouble,
                extra={"code": "dependency_unavailable"},
            )
            return Unreachable()
        inner = cause.exceptions if isinstance(cause, ExceptionGroup) else [cause.__cause__]
        causes.extend(other for other in inner if other is not None and other not in causes)
    return None


def raise_if_still_unmet(history: Sequence[Cause]) -> None:
    """Hand work back again before it begins, or it would repeat its effects every few seconds."""
    if history and history[-1].reason == NEEDS_DATABASE and _unmet.get() is not None:
        raise Unreachable

"""Held sessions, without an event loop."""

from typing import Self

from ritornello.sessions.blocking_methods import blocking
from ritornello.sessions.bridge import run
from ritornello.sessions.session import Session as LoopSession
from ritornello.sessions.session_base import HeldSession


class Session(HeldSession):
    """A session that you hold until you give a verdict: `remove`, `store` or `park`.

    Use it as a context manager, so that the session always ends. Without a verdict, the session is
    stored, with a warning, and parked the third time in a row. After an exception, the session is
    stored with the cause `failed` and the error's type as the reason, but never its message, which
    may contain data. After KeyboardInterrupt and SystemExit, the session is stored with the cause
    `shutdown`, and the attempt is not counted. If the lease is lost, `is_lost` is true at once, and
    the next operation or the end of the block raises `LeaseLost`.

    Every operation takes a `timeout` in seconds, which includes retries, and raises
    `RitornelloError`.
    """

    append = blocking(LoopSession.append)
    replace = blocking(LoopSession.replace)
    touch = blocking(LoopSession.touch)
    reset_failures = blocking(LoopSession.reset_failures)
    remove = blocking(LoopSession.remove)
    store = blocking(LoopSession.store)
    park = blocking(LoopSession.park)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._core_held.is_detached:  # its verdict follows the block
            return
        if run(self._end_without_verdict(error)):
            self._warn()

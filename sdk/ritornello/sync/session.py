"""Held sessions, without an event loop."""

from typing import Self

from ritornello import session as waiting
from ritornello.bridge import run
from ritornello.held import HeldSession
from ritornello.sync.blocking_methods import blocking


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

    append = blocking(waiting.Session.append)
    replace = blocking(waiting.Session.replace)
    touch = blocking(waiting.Session.touch)
    reset_failures = blocking(waiting.Session.reset_failures)
    remove = blocking(waiting.Session.remove)
    store = blocking(waiting.Session.store)
    park = blocking(waiting.Session.park)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if run(self._leave(error)):
            self._warn()

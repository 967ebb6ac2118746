"""Kills handlers in a test, as soon as they have saved progress."""

from typing import Any

from ritornello.functions.backend.testing import KILLED, Killed
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Store

# In a row, for one session. A handler that saves something new in each attempt would never end.
_KILLS_MAX = 100

_VERDICT = Store(0, KILLED, "shutdown")  # it counts no attempt, and keeps the messages


class HandlerKiller:
    """Ends an attempt after each `append` and `replace`, once it is switched on."""

    def __init__(self) -> None:
        self.is_on = False
        self.has_killed = False
        # By session id: the changes after which its current delivery was already killed.
        self._fatal_changes: dict[str, set[tuple[str, bytes]]] = {}

    def watch(self, session: HeldSession) -> None:
        """Intercept the changes of a session whose handler is about to begin."""
        if not session.history or session.history[-1].reason != KILLED:
            self._fatal_changes.pop(session.id, None)
        change = session._change

        async def change_and_die(op: str, chunk: bytes, *args: Any, **kwargs: Any) -> int:  # noqa: ANN401 - passed on
            revision = await change(op, chunk, *args, **kwargs)
            if self._kills(session.id, op, chunk):
                # The verdict comes first, so that a `finally` block cannot change the session.
                if session.is_held:
                    await session._give(_VERDICT)
                raise Killed
            return revision

        # Only this object is changed, so that sessions outside of tests need no check.
        vars(session)["_change"] = change_and_die

    def _kills(self, id: str, op: str, chunk: bytes) -> bool:
        if not self.is_on:
            return False
        fatal = self._fatal_changes.setdefault(id, set())
        # A correct handler may repeat a change in each attempt, such as `replace("started")`.
        if (op, chunk) in fatal or len(fatal) >= _KILLS_MAX:
            return False
        fatal.add((op, chunk))
        self.has_killed = True
        return True

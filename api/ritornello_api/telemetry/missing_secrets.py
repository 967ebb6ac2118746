"""Finds the functions whose runs are handed back again and again, because workers lack a secret.

Such runs neither fail nor stay due, so no other warning sees them.
"""

from ritornello_api.node.gateway import Gateway
from ritornello_runs.records import NEEDS_SECRET, is_hand_back
from ritornello_state import Applied, Cause
from ritornello_state.ended import Ended
from ritornello_state.limits import MINUTE_MS

_LASTING_MS = MINUTE_MS  # during a deployment, another worker takes the run sooner
_OVER_MS = 30_000  # workers get such a run again every 5 seconds


class MissingSecrets:
    """Watches the runs that workers store."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._found: dict[int, tuple[str, int]] = {}  # by theme: the secret's id, and when
        gateway.work_watchers.append(self)

    def on_applied(self, applied: Applied) -> None:
        for move in applied.runs:
            if isinstance(move, Ended) or move[3] != Cause.SHUTDOWN:  # the cause of a hand-back
                continue
            session_id, theme = move[:2]
            run = self._gateway.open_session(session_id)
            if run is None or not run.last_reason.startswith(NEEDS_SECRET):
                continue
            last = run.history[-1]
            if is_hand_back(last.reason) and last.last_ms - last.first_ms >= _LASTING_MS:
                self._found[theme] = last.reason.removeprefix(NEEDS_SECRET), last.last_ms

    def on_installed(self) -> None:
        """Do nothing: the next hand-backs come within seconds."""

    def current(self) -> dict[int, str]:
        """The id of a missing secret for each theme."""
        since_ms = self._gateway.time_ms - _OVER_MS
        self._found = {theme: one for theme, one in self._found.items() if one[1] > since_ms}
        return {theme: secret_id for theme, (secret_id, _) in self._found.items()}

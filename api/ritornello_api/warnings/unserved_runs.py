"""Finds the functions whose runs are handed back again and again, for lack of a secret or of code.

Such runs neither fail nor stay due, so no other warning sees them.
"""

from collections.abc import Callable

from ritornello_api.node.gateway import Gateway
from ritornello_api.node.readonly import Session
from ritornello_api.warnings import rules
from ritornello_api.warnings.rules import ClusterWarning
from ritornello_runs.records import NEEDS_OTHER_CODE, NEEDS_SECRET, is_hand_back
from ritornello_runs.tasks import task_of
from ritornello_state import Applied, Cause
from ritornello_state.ended import Ended
from ritornello_state.limits import MINUTE_MS

# Warn only if a run has been handed back for this long. During a deployment, another worker takes
# the run sooner.
_LASTING_MS = MINUTE_MS
# If workers lack the run's code, warn only after this time: a run with a dropped patch continues by
# itself within two minutes. Django's tasks do not get this longer wait.
_OTHER_STEPS_MS = 3 * MINUTE_MS
# A warning ends this long after the run is due again, unless a worker hands it back again.
_OVER_MS = 25_000


class UnservedRuns:
    """Watches the runs that workers store."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        # By theme and code: the warning, and the time at which it ends.
        self._found: dict[tuple[int, str], tuple[ClusterWarning, int]] = {}
        gateway.work_watchers.append(self)

    def on_applied(self, applied: Applied) -> None:
        for move in applied.runs:
            if isinstance(move, Ended) or move[3] != Cause.SHUTDOWN:  # the cause of a hand-back
                continue
            session_id, theme = move[:2]
            run = self._gateway.open_session(session_id)
            if run is None or not is_hand_back(run.last_reason):
                continue
            if warning := self._warning_for(run, theme):
                self._found[theme, warning.code] = warning, run.due_ms + _OVER_MS

    def _warning_for(self, run: Session, theme: int) -> ClusterWarning | None:
        last = run.history[-1]
        waited_ms = last.last_ms - last.first_ms
        if waited_ms < _LASTING_MS:
            return None

        name = str(self._gateway.theme_label(theme))
        if last.reason.startswith(NEEDS_SECRET):
            return rules.of_secret(name, last.reason.removeprefix(NEEDS_SECRET))
        task = task_of(name, run.group)
        if last.reason == NEEDS_OTHER_CODE and (task or waited_ms >= _OTHER_STEPS_MS):
            return rules.of_missing_code(name, task)
        return None

    def on_installed(self) -> None:
        """Do nothing: the next hand-backs come soon."""

    def current(self, may_theme: Callable[[int], bool]) -> list[ClusterWarning]:
        now_ms = self._gateway.time_ms
        self._found = {
            key: warning_and_end
            for key, warning_and_end in self._found.items()
            if warning_and_end[1] > now_ms
        }
        return [warning for (theme, _), (warning, _) in self._found.items() if may_theme(theme)]

"""Warns if Ctrl-C may have ended the subprocess of a step.

A terminal sends the signal to all its processes. The worker lets its steps finish, so a step that
ignores the exit status returns half a result. Only that step can see the status.
"""

import sys

from ritornello.functions.log import log

if sys.platform != "win32":
    import resource


class CtrlC:
    """Belongs to one worker, from its start on."""

    def __init__(self) -> None:
        self.has_met_runs = False
        self._earlier_usage = _usage_of_children()

    def warn(self) -> None:
        """Call this after the last run, whose step has waited for its subprocess by then."""
        if self.has_met_runs and _usage_of_children() != self._earlier_usage:
            log.warning(
                "Ctrl-C in a terminal also ends the subprocesses of steps, so the last runs may "
                "have recorded half a result. Check them, and let such steps raise an error, as "
                "with subprocess.run(..., check=True)"
            )


def _usage_of_children() -> object:
    """A value that changes with each subprocess that has ended."""
    usage = None
    if sys.platform != "win32":
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage

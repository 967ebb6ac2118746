"""The verdict for a handler that has raised `Later`.

Its cause is `shutdown`, as for a hand-back. A plain `Store` means that the delivery has succeeded:
it would delete the received messages, and reset the failure count.
"""

from ritornello.common.interruptions import LaterBase, delay_of, only_in
from ritornello.runs.records import continues_later
from ritornello.sessions.session_base import HeldSession
from ritornello.verdicts import Store, Verdict

_DELAY_MIN_S = 1.0  # the date of a `Retry-After` header may have passed

_NO_GROUP = (
    "has no group, so it pauses only itself. To pause other sessions too, create all of them with "
    'the same group, such as group="mail"'
)


def store_for(error: BaseException | None, session: HeldSession) -> Store | None:
    """The verdict if the handler has raised only `Later`, and still has its session."""
    if error is None or not session._has_handler or not session.is_held:
        return None

    later = only_in(error, LaterBase)
    if later is None:
        return None

    after_s = max(delay_of(later), _DELAY_MIN_S)
    reason = continues_later(later.reason)
    if later.group and not session.group:
        _warn_of_no_group(session)
    return Store(after_s, reason, "shutdown", pause_group=later.group and bool(session.group))


def check_group_pause(verdict: Verdict | None, session: HeldSession) -> None:
    """Warn, once for each theme, if a verdict pauses the group of a session that has none."""
    if type(verdict) is Store and verdict.pause_group and not session.group:
        _warn_of_no_group(session)


def _warn_of_no_group(session: HeldSession) -> None:
    session._warn_once(_NO_GROUP, code="group_not_paused")

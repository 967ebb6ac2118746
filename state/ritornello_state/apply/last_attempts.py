"""Lets a last attempt count only if its holder has begun it, from level 15 on.

A session can be lost on its way to a worker, or while it waits there. The cluster cannot tell that
from a crash in the handler. So a consumer can promise to *confirm* each last attempt, with an
Append, before it begins the work. If an unconfirmed attempt fails, it is handed back, not parked.

Until the confirmation, the session's history ends with the entry `UNCONFIRMED`, which also tells
the holder that this attempt is the last. Earlier attempts need no confirmation, and so no commit.
"""

import re
from typing import Final

from ritornello_state.levels import LEVEL_15
from ritornello_state.records import CONFIRMS, UNSTARTED, Session

UNCONFIRMED: Final = f"{UNSTARTED}: unless its worker confirms the last attempt"
NEVER_CONFIRMED: Final = f"{UNSTARTED}: its worker was lost before the last attempt began"

# A connection's name has its node, the node's incarnation, and a number. Over HTTP, the client
# chooses what follows "~/".
_CONFIRMING: Final = re.compile(rb"[^/]*/[^/]*/\d+" + CONFIRMS + rb"|~/.*\.confirms$")


def needs_confirmation(session: Session, level: int) -> bool:
    """Whether a session was just delivered for its last attempt, to a consumer that confirms."""
    consumer = session.consumer
    return (
        level >= LEVEL_15
        and 0 < session.theme.policy.max_attempts <= session.failures
        and consumer is not None
        and _CONFIRMING.match(consumer.consumer_id) is not None
    )

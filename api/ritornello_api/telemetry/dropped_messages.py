"""Logs the messages that a session's end has dropped before any holder got them.

The answer to the request says so too. But earlier clients ignore that, an answer can get lost, and
a parked session expires without a request.
"""

import logging
from collections import Counter
from collections.abc import Callable

from ritornello_api.node.gateway import Gateway
from ritornello_api.words.identifiers import session_text
from ritornello_state import Applied

_log = logging.getLogger(__name__)


class DroppedMessages:
    """Writes one warning for each theme that has lost messages in a batch."""

    def __init__(self, gateway: Gateway, is_celery_queue: Callable[[str], bool]) -> None:
        self._gateway = gateway
        self._is_celery_queue = is_celery_queue

    def on_applied(self, applied: Applied) -> None:
        if not applied.losses:
            return

        counts: Counter[int] = Counter()
        last_ids: dict[int, int] = {}
        for loss in applied.losses:
            counts[loss.theme_id] += loss.dropped_messages
            last_ids[loss.theme_id] = loss.session_id

        for theme_id, count in counts.items():
            # Celery's messages only mark revoked tasks, so a task that has ended needs none.
            if not self._is_celery_queue(self._gateway.state.theme_name(theme_id)):
                _log.warning(
                    "theme %s has dropped %d message(s) that no holder got, because their session "
                    "has ended (last: %s). If somebody has erased it, or removed it without "
                    "holding it, that is expected. Otherwise send such messages with `start`, or "
                    "let the holder use `receive()` or `handled`",
                    self._gateway.theme_label(theme_id),
                    count,
                    session_text(last_ids[theme_id]),
                )

    def on_installed(self) -> None:
        """Do nothing: the nodes that have applied the log have written its warnings."""

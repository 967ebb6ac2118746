"""Logs and counts the results that were evicted to make space for other data."""

import logging
from collections import Counter

from ritornello_api.node.gateway import Gateway
from ritornello_state import Applied
from ritornello_state.parked_messages import UNRECEIVED

_log = logging.getLogger(__name__)

_LOG_PERIOD_MS = 60_000  # a busy key in a full state causes an eviction in each batch


class Evictions:
    """Writes at most one warning a minute for each theme."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self.counts: Counter[int] = Counter()  # by theme, since the node's start
        self._next_log_ms: dict[int, int] = {}

    def on_applied(self, applied: Applied) -> None:
        if not applied.evicted:
            return

        now_ms = self._gateway.state.now_ms
        themes = (theme_id for _, theme_id in applied.evicted if theme_id != UNRECEIVED)
        for theme_id, count in Counter(themes).items():
            self.counts[theme_id] += count
            if now_ms >= self._next_log_ms.get(theme_id, 0):
                self._next_log_ms[theme_id] = now_ms + _LOG_PERIOD_MS
                _log.warning(
                    "theme %s has evicted %d result(s) since this node started, because the state "
                    "reached `state_bytes`. They had lost their key to a message with `start`. To "
                    "keep such results for their whole `keep`, raise `state_bytes`",
                    self._gateway.theme_label(theme_id),
                    self.counts[theme_id],
                )

    def on_installed(self) -> None:
        """Do nothing: the nodes that have applied the log have written its warnings."""

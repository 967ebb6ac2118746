"""Counts parked messages, and logs when they are parked, expire or are evicted."""

import asyncio
import logging
import time
from collections import Counter

from ritornello_api.node.gateway import Gateway
from ritornello_api.schemas.identifiers import session_text
from ritornello_api.sessions.parked_messages import count_by_theme, first_of
from ritornello_state import Applied
from ritornello_state.parked_messages import ParkedMessage

_log = logging.getLogger(__name__)

LOG_PERIOD_S = 10.0
_COUNT_PERIOD_S = 2.0
_COUNT_SHARE = 0.02  # counting takes at most this share of the time
_REVOKED = "revoked"  # the name of the message with which the broker for Celery marks a task

# The texts have no keys, names or data, which an erasure could not remove from the log.
_TEXTS = {
    "parked": "theme %s has parked %d message(s) that were set aside, or not received before "
    "their session ended (last session: %s). `ritornello messages list` shows them",
    "expired": "theme %s has lost %d parked message(s), because they have expired (last session: "
    "%s)",
    "evicted": "theme %s has lost %d parked message(s), because the state reached `state_bytes` "
    "(last session: %s)",
}

_Topic = tuple[str, int]  # a key of `_TEXTS`, and a theme


class ParkedMessageMeters:
    """Writes at most one line in `LOG_PERIOD_S` for each topic. The next line counts the rest."""

    def __init__(self, gateway: Gateway) -> None:
        self.totals = dict.fromkeys(_TEXTS, 0)  # since the node's start
        self.by_theme: Counter[int] = Counter()  # the current messages, as of the last count
        self._gateway = gateway
        self._unlogged: Counter[_Topic] = Counter()
        self._last_ids: dict[_Topic, int] = {}
        self._muted: set[_Topic] = set()

    def on_applied(self, applied: Applied) -> None:
        if not applied.parkings and not applied.discarded:
            return

        for session_id, theme, count in applied.parkings:
            first = first_of(self._gateway.state, session_id)
            if first is None or self._matters(first.message):
                self._add(("parked", theme), session_id, count)
        for _, message, is_evicted in applied.discarded:
            if self._matters(message):
                event = "evicted" if is_evicted else "expired"
                self._add((event, message.theme_id), message.session_id, 1)
        for topic in self._unlogged.keys() - self._muted:
            self._write(topic)

    def on_installed(self) -> None:
        """Do nothing: the nodes that have applied the log have written its warnings."""

    async def run(self) -> None:
        """Keep `by_theme` up to date, until the task is cancelled."""
        while True:
            begin_s = time.monotonic()
            self.by_theme = await count_by_theme(self._gateway, self._matters)
            await asyncio.sleep(max(_COUNT_PERIOD_S, (time.monotonic() - begin_s) / _COUNT_SHARE))

    def _matters(self, message: ParkedMessage) -> bool:
        """False for Celery's mark of a revoked task, which a task that has ended does not need."""
        return message.name != _REVOKED or not self._gateway.is_celery_queue(message.theme_id)

    def _add(self, topic: _Topic, session_id: int, count: int) -> None:
        event, _ = topic
        self.totals[event] += count
        self._unlogged[topic] += count
        self._last_ids[topic] = session_id

    def _write(self, topic: _Topic) -> None:
        if topic not in self._unlogged:
            self._muted.remove(topic)
            return

        event, theme = topic
        last_id = session_text(self._last_ids.pop(topic))
        label = self._gateway.theme_label(theme)
        _log.warning(_TEXTS[event], label, self._unlogged.pop(topic), last_id)
        self._muted.add(topic)
        asyncio.get_running_loop().call_later(LOG_PERIOD_S, self._write, topic)

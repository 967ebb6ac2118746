"""The bindings of exchanges. They are in the cluster, because a sender may not know all queues.

Each exchange has one session, whose data is the list of its bindings as JSON.
"""

import contextlib
import re
from typing import Literal, NamedTuple

import msgspec
from kombu.transport.virtual.exchange import TopicExchange

from ritornello.celery.broker import Broker
from ritornello.errors import KeyConflict, RevisionMismatch, SessionNotFound

_NEVER = "3650d"  # a session that is due would look as if it lacked a worker


class Binding(NamedTuple):
    kind: Literal["direct", "topic", "fanout"]
    routing_key: str
    queue: str

    def matches(self, routing_key: str) -> bool:
        if self.kind == "topic":
            pattern = TopicExchange(None).key_to_pattern(self.routing_key)
            return re.match(pattern, routing_key) is not None
        return self.kind == "fanout" or self.routing_key == routing_key


# Stands for all listeners of an exchange, so that a dead worker leaves nothing behind.
BROADCAST = Binding("fanout", "", "")


def matching(broker: Broker, exchange: str, routing_key: str) -> list[Binding]:
    bindings, _ = _read(broker, exchange)
    return [one for one in bindings if one.matches(routing_key)]


def change(broker: Broker, exchange: str, binding: Binding, *, is_bound: bool) -> None:
    """Add or remove a binding."""
    theme = broker.bindings_theme
    while True:
        bindings, revision = _read(broker, exchange)
        if (binding in bindings) == is_bound:
            return
        data = msgspec.json.encode(sorted(bindings ^ {binding}))
        with contextlib.suppress(KeyConflict, RevisionMismatch):  # another process was first
            if revision is None:
                broker.client.new(theme, data, key=exchange, after=_NEVER)
            else:
                broker.client.replace((theme, exchange), data, if_revision=revision)


def _read(broker: Broker, exchange: str) -> tuple[set[Binding], int | None]:
    try:
        session = broker.client.get((broker.bindings_theme, exchange))
    except SessionNotFound:
        return set(), None
    return msgspec.json.decode(session.data, type=set[Binding]), session.revision

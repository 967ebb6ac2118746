"""The bindings of exchanges. They are in the cluster, because a sender may not know all queues.

Each exchange has one session, whose data is the list of its bindings as JSON.
"""

import contextlib
import re
from typing import Literal, NamedTuple

import msgspec

from ritornello.celery.broker import Broker
from ritornello.errors import KeyConflict, RevisionMismatch, SessionNotFound

# The session that stores the bindings is never due. Otherwise it would seem to lack a worker.
_NEVER = "3650d"
_WILDCARDS = {"*": r"\.[^.]*", "#": r"(?:\.[^.]*)*"}  # each word has a dot before it


class Binding(NamedTuple):
    kind: Literal["direct", "topic", "fanout"]
    routing_key: str
    queue: str

    def matches(self, routing_key: str) -> bool:
        if self.kind == "topic":
            return _topic_matches(self.routing_key, routing_key)
        return self.kind == "fanout" or self.routing_key == routing_key


def _topic_matches(binding_key: str, routing_key: str) -> bool:
    """Match as AMQP does: `*` is one word, and `#` is zero or more words.

    kombu's own matching differs: its `#` needs at least one word.
    """
    words = binding_key.split(".") if binding_key else []
    pattern = "".join(_WILDCARDS.get(word) or re.escape(f".{word}") for word in words)
    return re.fullmatch(pattern, f".{routing_key}" if routing_key else "") is not None


# This binding stands for all listeners of an exchange, so a dead worker leaves no binding behind.
BROADCAST = Binding("fanout", "", "")


def matching(broker: Broker, exchange: str, routing_key: str) -> list[Binding]:
    bindings, _ = _read(broker, exchange)
    return [binding for binding in bindings if binding.matches(routing_key)]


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


def exist(broker: Broker, exchange: str) -> bool:
    bindings, _ = _read(broker, exchange)
    return bool(bindings)


def clear(broker: Broker, exchange: str) -> None:
    """Remove all bindings. The session stays, because `change` relies on its revision."""
    with contextlib.suppress(SessionNotFound):
        broker.client.replace((broker.bindings_theme, exchange), b"[]")


def _read(broker: Broker, exchange: str) -> tuple[set[Binding], int | None]:
    try:
        session = broker.client.get((broker.bindings_theme, exchange))
    except SessionNotFound:
        return set(), None
    return msgspec.json.decode(session.data, type=set[Binding]), session.revision

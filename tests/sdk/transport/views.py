"""A session as the cluster pushes it."""

import msgspec

from ritornello.models import SessionView

VIEW = msgspec.convert(
    dict.fromkeys(("epoch", "revision", "attempts", "priority"), 1)
    | dict.fromkeys(("created_ms", "updated_ms", "size_bytes"), 0)
    | dict.fromkeys(("key", "due_ms", "deadline_ms"))
    | {"id": "0", "theme": 7, "phase": "active", "lease_ms": 10**9},
    SessionView,
)

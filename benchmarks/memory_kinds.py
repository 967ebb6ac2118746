"""The kinds of sessions that `benchmarks.memory` measures, and their counterparts in Redis.

The data is random, with the sizes of real runs and tasks. Redis gets the least that does the job,
so it has fewer fields: no attempts, no history, and no time but the due time.
"""

from collections.abc import Callable
from random import randbytes
from typing import NamedTuple

from ritornello_state import Operation
from ritornello_state.limits import DAY_MS
from ritornello_state.operations import Append, Finish, New, Store
from ritornello_state.results import Created

THEME = 2**31  # the themes of functions are large numbers

_RESULT = b'{"ok":true}'
_STORED_BYTES = 256
_RECORD_BYTES = 82
_RECORDS = 5  # the call, three steps and a sleep
_TASK_BYTES = 987
_DUE = b"1800000000000"


class Kind(NamedTuple):
    """How to make one session. `new` and `in_redis` get a key of 36 bytes."""

    title: str
    new: Callable[[bytes], Operation]
    then: Callable[[Created], list[Operation]] = lambda _: []
    in_redis: Callable[[bytes], list[tuple[bytes, ...]]] | None = None


def _finish(run: Created) -> list[Operation]:
    return [Finish(run.session_id, run.epoch, _RESULT, DAY_MS)]


def _records() -> list[bytes]:
    return [randbytes(_RECORD_BYTES) for _ in range(_RECORDS)]


def _sleep(run: Created) -> list[Operation]:
    appends = [Append(run.session_id, run.epoch, record) for record in _records()]
    return [*appends, Store(run.session_id, run.epoch, DAY_MS)]


KINDS = {
    "result": Kind(
        "A result of 11 bytes",
        lambda key: New(THEME, key),
        _finish,
        lambda key: [(b"SET", key, _RESULT, b"PX", b"%d" % DAY_MS)],
    ),
    "keyless": Kind("The same without a key", lambda _: New(THEME), _finish),
    "grouped": Kind(
        "The same with a key and a group",
        lambda key: New(THEME, key, group=f"customer-{key[:3].decode()}"),
        _finish,
    ),
    "stored": Kind(
        "A stored session of 256 bytes",
        lambda key: New(THEME, key, randbytes(_STORED_BYTES), repeat_after_ms=DAY_MS),
        in_redis=lambda key: [
            (b"SET", key, randbytes(_STORED_BYTES)),
            (b"ZADD", b"due", _DUE, key),
        ],
    ),
    "sleeping": Kind(
        "A sleeping run with three steps",
        lambda key: New(THEME, key),
        _sleep,
        lambda key: [(b"RPUSH", key, *_records()), (b"ZADD", b"due", _DUE, key)],
    ),
    "celery": Kind(
        "A queued Celery task",
        lambda key: New(
            THEME, key, randbytes(_TASK_BYTES), repeat_after_ms=0, group="shop.tasks.ship"
        ),
        in_redis=lambda key: [(b"LPUSH", b"celery", key + randbytes(_TASK_BYTES))],
    ),
}

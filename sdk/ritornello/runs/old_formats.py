"""Reads what old journals have in another form than today's. Stored journals are never rewritten.

Formats 1 to 20 are one format with optional fields, so a missing field gets its default. Records
keep their positions, because rewinds count them.

Some old data cannot be upgraded on read. It depends on what the function does in the replay, or on
facts that were never recorded. So these rules are in the engine, and each has a fixture in
`tests/formats/old-rules`:

    Old data                                    Rule                                Fixture
    a cancellation without the marker           `EventScheduler.may_undo_in_tasks`  undo-in-task
    timers without records                      `EventScheduler._stuck`             timers
    a recorded message that was not delivered   `EventScheduler._put_back`          race
    no field `wait_for`                         `numbering.counts_as_task`          wait-for
    a restart without `anew`                    `Activation.execute`                restart
    a refusal that the function has caught      `context.refuse`                    refusal
    an answer that was not offered              `async_app._ask`                    question
"""

from collections.abc import Iterable
from typing import Protocol

# The marker of format 6 is no longer written. It is read as an empty note.
TIMERS_MARKER = b'{"n":"format 6"}'


class _HasAnew(Protocol):
    @property
    def anew(self) -> str: ...


def anew_of(call: _HasAnew, records: Iterable[_HasAnew]) -> str:
    """The random value of the run's last restart. If an old call lacks it, a note has it."""
    return call.anew or next((record.anew for record in records if record.anew), "")

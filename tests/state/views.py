"""Views of a machine and its results that only tests need."""

from typing import NamedTuple

from ritornello_state import Applied, EventKind, StateMachine
from ritornello_state.records import ID_MASK


class Event(NamedTuple):
    """One change. `log_index` is the index of the event's batch in the log."""

    kind: EventKind
    session_id: int
    theme: int
    key: bytes | None
    revision: int
    log_index: int


def events_of(applied: Applied) -> list[Event]:
    return [Event(*raw, applied.index) for raw in applied.raw_events]


def ready_ids(machine: StateMachine, theme_id: int) -> list[int]:
    """The ids of a theme's ready sessions, ordered by priority, due time and id."""
    theme = machine.theme(theme_id)
    ranks = () if theme is None else set(theme.ready).union(*theme.groups.queues())
    return [rank & ID_MASK for rank in sorted(ranks)]


def packed_count(machine: StateMachine) -> int:
    return machine._tables.packed.size  # noqa: SLF001

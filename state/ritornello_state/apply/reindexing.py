"""Rebuilds the queues of a theme's groups after a change of its policy, page by page.

The queues are derived, so a node that loads a checkpoint has them at once, and the others only
after some Ticks. All nodes must still agree on each result. So the theme delivers nothing
meanwhile, and a `Reindexing` counts down the same number of steps on all of them.
"""

from collections.abc import Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Any

from ritornello_state.policy import Policy
from ritornello_state.records import PRIORITY_SHIFT, Reindexing, Session, Theme
from ritornello_state.tables import Tables
from ritornello_state.transitions import DONE, READY


def set_policy(tables: Tables, theme: Theme, policy: Policy) -> None:
    """Change a policy. A theme that fits into the entry's page is reindexed at once."""
    previous = theme.policy
    tables.set_policy(theme, policy)
    if _group_settings(policy) == _group_settings(previous):
        return

    has_line = previous.in_order
    if theme.reindexing is not None:
        has_line = has_line and not theme.reindexing.fills_line
        tables.discard(theme.reindexing)

    reindexing = Reindexing(theme.theme_id, 0, fills_line=0 if has_line else policy.in_order)
    if _step_count(theme, reindexing) <= tables.page_left:
        _continue(tables, theme, reindexing)
    else:
        tables.add(reindexing)


def reindex_page(tables: Tables) -> None:
    """Continue with the unfinished themes, for a Tick."""
    for theme_id, reindexing in sorted(tables.reindexings.items()):
        if not tables.page_left:
            break

        theme = tables.themes[theme_id]
        tables.change_tracker.will_change(reindexing)
        _continue(tables, theme, reindexing)
        if not reindexing.steps_left:
            tables.discard(reindexing)
            tables.awake.add(theme)
            tables.idle[theme] = None


def _group_settings(policy: Policy) -> tuple[int, ...]:
    limits = policy.max_active_per_group, policy.max_starts_per_minute_per_group
    return *limits, policy.in_order, policy.take_turns


def _step_count(theme: Theme, reindexing: Reindexing) -> int:
    """The number of steps. Packing does not change it, so all nodes agree."""
    if reindexing.fills_line and theme.unfinished:
        return theme.grouped.size + theme.packed_groups.size
    return theme.groups.by_name.size


def _steps(theme: Theme, reindexing: Reindexing) -> Iterator[Any]:
    """For a line, the ids of the sessions that have a group now. Otherwise, the groups."""
    if reindexing.fills_line:
        return chain(theme.grouped.keys(), map(itemgetter(0), theme.packed_groups.items()))
    return theme.groups.by_name.keys()


def _continue(tables: Tables, theme: Theme, reindexing: Reindexing) -> None:
    """Take as many steps as the entry's page allows."""
    if not reindexing.steps_left:
        reindexing.steps_left = _step_count(theme, reindexing)
        if reindexing.steps_left:
            reindexing.steps = _steps(theme, reindexing)

    count = min(reindexing.steps_left, tables.page_left)
    reindexing.steps_left -= count
    tables.applied.page_used += count
    for step in islice(reindexing.steps, count):
        if reindexing.fills_line:
            _add_to_line(theme, tables.session(step))
        else:
            theme.groups.update(step)


def _add_to_line(theme: Theme, session: Session | None) -> None:
    if session is not None and session.phase is not DONE:
        place = session.priority << PRIORITY_SHIFT | session.place
        ready_place = place if session.phase is READY else None
        theme.groups.fill_line(session.group, session.session_id, ready_place)

"""Applies the operations on the clock, consumers, policies, limits and proposers.

As in `session_operations`, each method makes all its checks before it changes anything.
"""

from dataclasses import replace
from typing import Any

from ritornello_state.apply import reindexing
from ritornello_state.errors import (
    LimitExceeded,
    Malformed,
    NameConflict,
    OutOfRange,
    Refused,
    StaleTerm,
)
from ritornello_state.events import EventKind, RawEvent
from ritornello_state.limits import (
    LIMIT_RANGES,
    NAME_CHARS_MAX,
    SEQUENCE_MAX,
    THEME_MAX,
    TIME_MAX_MS,
    Range,
)
from ritornello_state.old_levels import LIMITS_LEVEL
from ritornello_state.policy import DEFAULT_POLICY, NAMED_POLICY, Defaults, ranges_at
from ritornello_state.records import Theme, ThemeName
from ritornello_state.tables import Tables

_REPEATS = ("repeat_ms", "backoff", "repeat_cap_ms")  # settings that determine the retry delay
_POLICY_CHANGED = EventKind.POLICY_CHANGED


class AdminOperations:
    """Applies operations to `tables`, and collects the events."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._change_tracker = tables.change_tracker
        # Reset for each batch:
        self.events: list[RawEvent] = []
        self.term = 0
        self.proposer = ""

    def tick(self, operation: tuple[Any, ...]) -> int:
        _, now_ms = operation
        tables = self._tables
        if not 0 <= now_ms <= TIME_MAX_MS:
            raise Refused(Malformed("time is out of range"))
        if self.term < tables.term:
            raise Refused(StaleTerm(self.term, tables.term))

        tables.term = self.term
        tables.now_ms = max(tables.now_ms, now_ms)
        tables.applied.page_used = 0
        tables.end_throttling()
        reindexing.reindex_page(tables)

        page = tables.limits.tick_page
        self.events += tables.wake(page)
        self.events += tables.drop_ended_links(page)
        tables.expire_receipts(page)
        tables.leases.sweep(tables.now_ms, page)
        return tables.now_ms

    def heartbeat(self, operation: tuple[Any, ...]) -> int:
        _, consumer_id = operation
        if consumer_id not in self._tables.consumers:
            return 0
        return self._tables.open_consumer(consumer_id).population

    def barrier(self, _operation: tuple[Any, ...]) -> int:
        return self._tables.applied_index

    def set_policy(self, operation: tuple[Any, ...]) -> None:
        _, theme_id, settings = operation
        changes = _parse_settings(settings, self._policy_ranges)
        theme = self._change(theme_id)
        reindexing.set_policy(self._tables, theme, replace(theme.policy, **changes))
        if theme.defaults is not None:
            manual = tuple(sorted({*theme.defaults.manual, *changes}))
            theme.defaults = Defaults(theme.defaults.settings, manual)

    def set_defaults(self, operation: tuple[Any, ...]) -> None:
        _, theme_id, settings = operation
        defaults = tuple(sorted(_parse_settings(settings, self._policy_ranges).items()))
        theme = self._change(theme_id)
        manual = self._tables.manual_settings(theme)
        theme.defaults = Defaults(defaults, manual) if defaults else None
        self._follow_defaults(theme, manual)

    def reset_policy(self, operation: tuple[Any, ...]) -> None:
        _, theme_id, setting = operation
        if setting not in self._policy_ranges:
            raise Refused(Malformed(f"there is no setting {setting[:64]!a}"))
        theme = self._change(theme_id)
        manual = tuple([name for name in self._tables.manual_settings(theme) if name != setting])
        if theme.defaults is not None:
            theme.defaults = Defaults(theme.defaults.settings, manual)
        self._follow_defaults(theme, manual)

    @property
    def _policy_ranges(self) -> dict[str, Range]:
        """The settings of a policy that the cluster's level has."""
        return ranges_at(self._tables.level)

    def _follow_defaults(self, theme: Theme, manual: tuple[str, ...]) -> None:
        """Give all settings their defaults, except those in `manual`."""
        manual_values = {name: getattr(theme.policy, name) for name in manual}
        policy = replace(self._tables.base_policy(theme), **manual_values)
        reindexing.set_policy(self._tables, theme, policy)

    def pause(self, operation: tuple[Any, ...]) -> None:
        theme = self._change(operation[1])
        theme.paused = True

    def resume(self, operation: tuple[Any, ...]) -> None:
        theme = self._change(operation[1])
        theme.paused = False

    def name_theme(self, operation: tuple[Any, ...]) -> None:
        _, theme_id, name = operation
        names = self._tables.names
        bound = self._tables.limits.themes
        if not 0 <= theme_id <= THEME_MAX:
            raise Refused(Malformed("theme is not a uint32"))
        if not 0 < len(name) <= NAME_CHARS_MAX:
            raise Refused(LimitExceeded("name_chars", len(name), NAME_CHARS_MAX))

        existing = names.get(theme_id)
        if existing is not None:
            if existing.name != name:
                raise Refused(NameConflict(theme_id, existing.name))
            return
        if len(names) >= bound:
            raise Refused(LimitExceeded("themes", len(names) + 1, bound))

        theme_name = ThemeName(theme_id, name)
        names[theme_id] = theme_name
        self._change_tracker.on_created(theme_name)
        if self._tables.level >= LIMITS_LEVEL:
            self._use_exponential_backoff(theme_id)

    def use_exponential_backoff(self) -> None:
        """Use exponential backoff for all themes with a name."""
        self.events = []  # the events of this change are not reported
        for theme_id in self._tables.names:
            self._use_exponential_backoff(theme_id)

    def _use_exponential_backoff(self, theme_id: int) -> None:
        """Use exponential backoff for one theme, unless its retry delays were changed."""
        theme = self._tables.themes.get(theme_id)
        if theme is None:
            return
        if theme.defaults is not None:
            self._follow_defaults(self._change(theme_id), theme.defaults.manual)
        elif all(getattr(theme.policy, name) == getattr(DEFAULT_POLICY, name) for name in _REPEATS):
            theme = self._change(theme_id)
            theme.policy = replace(theme.policy, backoff=NAMED_POLICY.backoff)

    def set_limits(self, operation: tuple[Any, ...]) -> None:
        _, settings = operation
        self._tables.limits = replace(
            self._tables.limits, **_parse_settings(settings, LIMIT_RANGES)
        )

    def forget_proposer(self, operation: tuple[Any, ...]) -> None:
        _, proposer = operation
        if proposer == self.proposer:
            raise Refused(Malformed("a proposer cannot forget itself"))
        window = self._tables.windows.get(proposer)
        if window is not None:
            # The proposer's last batches may still arrive, and must not be applied again.
            self._tables.clear(window, window.incarnation, SEQUENCE_MAX)

    def _change(self, theme_id: int) -> Theme:
        """Open a theme for a change, and add the event.

        Raises `Refused`, so call this after all other checks.
        """
        self._tables.check_theme(theme_id)
        theme = self._tables.open_theme(theme_id)
        self._change_tracker.will_change(theme)
        self._tables.idle[theme] = None
        self._tables.awake.add(theme)
        self.events.append((_POLICY_CHANGED, 0, theme.theme_id, None, 0))
        return theme


def _parse_settings(settings: tuple[Any, ...], ranges: dict[str, Range]) -> dict[str, int]:
    """Check settings against their ranges, and return them as a dict. Raises `Refused`."""
    changes: dict[str, int] = {}
    for setting in settings:
        if not isinstance(setting, tuple) or tuple(map(type, setting)) != (str, int):
            raise Refused(Malformed("a setting is a name and an int"))
        name, value = setting
        if name not in ranges:
            raise Refused(Malformed(f"there is no setting {name[:64]!a}"))

        allowed = ranges[name]
        if not allowed.minimum <= value <= allowed.maximum:
            raise Refused(OutOfRange(name, value, allowed.minimum, allowed.maximum))
        changes[name] = value
    return changes

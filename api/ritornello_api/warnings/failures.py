"""Counts the failed attempts of each theme, and finds the sessions that keep failing.

Such sessions are neither parked nor late, so no other warning sees them. The state is never scanned
for them: a node remembers a few examples when they fail, and checks these again before it warns.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from ritornello_api.functions.declarations import without_schema
from ritornello_api.node.gateway import FAILURES, Gateway
from ritornello_api.node.readonly import Session
from ritornello_api.schemas.identifiers import session_text
from ritornello_api.warnings import rules
from ritornello_state import Cause, Phase
from ritornello_state.operations import SHUTDOWNS
from ritornello_state.records import SCHEDULE_KEY

_EXAMPLES_MAX = 10  # for each theme
_THEMES_MAX = 1000  # themes with a counter, and themes with examples


class Failures:
    """The failures of the whole cluster, as far as this node has seen them."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._counts: OrderedDict[int, int] = OrderedDict()  # by theme; latest failure last
        self._examples: dict[int, dict[int, int]] = {}  # due times, by theme and session

    def on_failed(self, theme: int, session_id: int) -> None:
        """Record a failed attempt."""
        self._counts[theme] = self._counts.pop(theme, 0) + 1
        if len(self._counts) > _THEMES_MAX:
            self._counts.popitem(last=False)
        self.consider(session_id)

    def counts(self, themes: Iterable[int], *, latest: int) -> dict[int, int]:
        """The failed attempts of these themes, and of the `latest` themes that had a failure."""
        chosen = [*themes, *islice(reversed(self._counts), latest)]
        return {theme: self._counts.get(theme, 0) for theme in chosen}

    def consider(self, session_id: int) -> None:
        """Remember a session as an example, if it keeps failing."""
        session = self._failing_session(session_id)
        if session is None:
            return
        theme = session.theme.theme_id
        if theme not in self._examples and len(self._examples) >= _THEMES_MAX:
            return

        examples = self._examples.setdefault(theme, {})
        examples[session_id] = session.due_ms
        if len(examples) > _EXAMPLES_MAX:
            # Forget the session that is retried first. If it fails again, it is back before the
            # retries of the others can end the warning.
            del examples[min(examples, key=examples.__getitem__)]

    def examples(self, may_theme: Callable[[int], bool] = lambda _: True) -> Iterator[Session]:
        """A failing session of each theme that has one. Forgets examples that have recovered."""
        for theme in filter(may_theme, list(self._examples)):
            examples = self._examples[theme]
            for session_id in sorted(examples, key=examples.__getitem__, reverse=True):
                session = self._failing_session(session_id)
                if session is not None:
                    yield session
                    break
                del examples[session_id]
            else:
                del self._examples[theme]

    def current(self, may_theme: Callable[[int], bool]) -> rules.Found:
        """A warning for each theme that has a failing session."""
        for session in self.examples(may_theme):
            theme = session.theme.theme_id
            last = next(entry for entry in reversed(session.history) if entry.cause in FAILURES)
            yield rules.of_failing(
                str(self._gateway.theme_label(theme)),
                session_text(session.session_id),
                last.reason or ("" if last.cause == Cause.FAILED else "its worker was lost"),
                is_function=self._gateway.is_declared(theme),
                max_attempts=session.theme.policy.max_attempts,
            )

    def _failing_session(self, session_id: int) -> Session | None:
        session = self._gateway.open_session(session_id)
        if session is None or session.phase is Phase.PARKED or not _keeps_failing(session):
            return None

        function = self._gateway.function(session.theme.theme_id)
        if function is None:
            return session
        # A function has its own warnings for its schedule, and for runs that use up their attempts.
        is_endless = without_schema(function.deciding.body).attempts is None
        return session if is_endless and session.key != SCHEDULE_KEY else None


def _keeps_failing(session: Session) -> bool:
    """Whether the last attempts have all failed. A plain `store` is no failure: it may poll."""
    # Unparking resets `attempts`, but not the history.
    ended_attempts = session.attempts - 1 if session.phase is Phase.ACTIVE else session.attempts
    if ended_attempts < rules.FAILURES_MIN:
        return False

    failures = 0
    for entry in reversed(session.history):
        if entry.cause in FAILURES:
            failures += entry.times
        elif entry.cause not in SHUTDOWNS:
            break
    return failures >= rules.FAILURES_MIN

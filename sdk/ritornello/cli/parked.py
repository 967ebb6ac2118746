"""Changes many parked sessions at once, chosen by theme, reason and age."""

import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import click

from ritornello.cli import output
from ritornello.cli.global_options import THEME, confirm, together, utf8
from ritornello.common.names import theme_name
from ritornello.common.times import duration_of
from ritornello.errors import RequestError
from ritornello.models import Phase, SessionView
from ritornello.sync import Client

# Shorter than the interval of `bridge.wait`, in which thousands of sessions could be removed.
_POLL_S = 0.01


@dataclass(frozen=True, slots=True)
class SessionFilter:
    """The filters for sessions."""

    reason: str | None
    older_s: float | None

    def __contains__(self, session: SessionView) -> bool:
        if self.reason is not None:
            last = session.history[-1].reason if session.history else ""
            if self.reason.casefold() not in last.casefold():
                return False
        return self.older_s is None or session.updated_ms <= (time.time() - self.older_s) * 1000


def list_matching(
    client: Client,
    session_filter: SessionFilter,
    theme: int | None,
    *,
    phase: Phase | None = None,
    key_prefix: str = "",
) -> Iterator[SessionView]:
    """The matching sessions of one theme or of all themes."""
    begun = False
    try:
        for session in client.list(
            theme,
            phase=phase,
            key_prefix=key_prefix,
            reason=session_filter.reason or "",
            older_than=session_filter.older_s,
        ):
            begun = True
            if session in session_filter:
                yield session
    except RequestError as error:
        if begun or error.code not in {"bad_request", "not_found"}:
            raise
    else:
        return

    # An older server does not know these filters.
    themes = [view.theme for view in client.themes()] if theme is None else [theme]
    for number in themes:
        for session in client.list(number, phase=phase, key_prefix=key_prefix):
            if session in session_filter:
                yield session


def age(ctx: click.Context, param: click.Parameter, value: str | None) -> float | None:
    """Convert an age to seconds."""
    if value is None:
        return None
    try:
        return duration_of(value, "the age")
    except ValueError as error:
        raise click.BadParameter(str(error), ctx, param) from error


# The options that select sessions
filters = together(
    click.option("--reason", callback=utf8, help="Only if the last reason contains this text."),
    click.option(
        "--older-than",
        "older_s",
        metavar="TIME",
        callback=age,
        help="Only if unchanged for this time, such as 2h or 3d.",
    ),
)

# The options for changing all parked sessions of a theme
of_theme = together(
    click.option(
        "--parked",
        "theme",
        type=THEME,
        help="All parked sessions of this theme, or runs of this function.",
    ),
    filters,
    click.option("--yes", "is_sure", is_flag=True, help="Do not ask for confirmation."),
)


def choose_target(
    session: str | None, theme: int | None, session_filter: SessionFilter
) -> str | int:
    """What to change: a session, or all parked sessions of a theme. Raises `UsageError`."""
    if session is not None and theme is None:
        if session_filter != SessionFilter(None, None):
            raise click.UsageError("--reason and --older-than need --parked")
        return session
    if theme is None or session is not None:
        raise click.UsageError("pass either a name or --parked")
    return theme


class Parked:
    """The matching parked sessions of a theme."""

    def __init__(
        self,
        client: Client,
        theme: int,
        session_filter: SessionFilter,
        *,
        is_sure: bool,
        preview: Callable[[list[SessionView]], object] = id,
        names: tuple[str, str] = ("session", "theme"),
    ) -> None:
        """Count the sessions, and ask for confirmation.

        `preview` is called with the sessions before the user is asked. Messages use `names`.
        """
        sessions = list(list_matching(client, session_filter, theme, phase="parked"))
        self._ids = {session.id for session in sessions}
        self._theme = theme

        stored_name = sessions[0].theme_name if sessions else ""
        shown = theme_name(theme) or stored_name or theme
        count = len(self._ids)
        noun, owner = names
        self._description = f"{count} parked {noun}{'' if count == 1 else 's'} of {owner} {shown}"
        if count:
            output.note(f"found {self._description}")
            preview(sessions)
            confirm("Continue?", is_sure=is_sure)

    def change(self, change: Callable[..., int], done: str, *, is_json: bool) -> None:
        """Change the sessions by calling `change`. On Ctrl-C, changes in flight still finish."""
        count = 0
        is_over = False
        bar = click.progressbar(
            length=len(self._ids), hidden=not sys.stderr.isatty(), file=sys.stderr
        )

        def progress(so_far: int) -> None:
            nonlocal count
            bar.update(so_far - count)
            count = so_far
            if is_over:
                raise KeyboardInterrupt

        try:
            with bar, ThreadPoolExecutor(1) as pool:
                try:  # the changes can begin before `submit` returns
                    changing = pool.submit(
                        change,
                        self._theme,
                        where=lambda session: session.id in self._ids,
                        progress=progress,
                    )
                    while not changing.done():  # Ctrl-C does not always interrupt `result()`
                        time.sleep(_POLL_S)
                    changing.result()
                finally:
                    is_over = True
        finally:
            if is_json:
                fields = {"theme": self._theme, "found": len(self._ids)}
                output.say_json({**fields, "done": done, "count": count})
            else:
                output.say(f"{count} of {self._description} {done}")

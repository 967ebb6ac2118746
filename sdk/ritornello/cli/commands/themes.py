"""Shows themes, and changes their policies."""

import re
from typing import Any, get_type_hints

import click

from ritornello.cli import output
from ritornello.cli.global_options import THEME, say_one, with_client
from ritornello.common.names import theme_name
from ritornello.common.times import duration_of
from ritornello.models import Milliseconds, PolicyChanges, ThemeView
from ritornello.sync import Client

_DEFAULT = "default"  # the value that resets a setting


@click.group(invoke_without_command=True)
@click.pass_context
def themes(ctx: click.Context) -> None:
    """List, show or configure themes (queues).

    \b
    Examples:
      ritornello themes
      ritornello themes show ship
      ritornello themes policy ship max_attempts=5
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_themes)


THEME_COLUMNS = (
    "theme",
    "ready",
    "active",
    "stored",
    "parked",
    "size",
    "oldest due",
    "state",
    "done",
)


def theme_row(theme: ThemeView) -> tuple[object, ...]:
    state = ""
    if theme.paused:
        state = "paused"
    elif theme.overflows:
        state = "overflows"
    elif theme.lacks_worker:
        state = "no worker"
    return (
        theme.theme_name or theme_name(theme.theme) or theme.theme,
        theme.ready,
        theme.active,
        theme.stored,
        theme.parked,
        output.size(theme.size_bytes),
        output.moment(theme.oldest_due_ms),
        state,
        theme.done,
    )


def _say(*views: ThemeView, is_json: bool) -> None:
    output.listing(THEME_COLUMNS, theme_row, views, is_json=is_json)


def _noted(view: ThemeView) -> ThemeView:
    """Point out what may be a mistyped theme. It is no error: a theme can be set up in advance."""
    if not view.size_bytes and not view.defaults:
        name = theme_name(view.theme) or view.theme
        output.note(f"theme {name} has no sessions; check its name with `ritornello themes`")
    return view


@themes.command("list")
@with_client
def list_themes(client: Client, *, is_json: bool) -> None:
    """List the themes that have sessions or their own policy.

    \b
    Example:
      ritornello --json themes list
    """
    _say(*client.themes(), is_json=is_json)


@themes.command()
@click.argument("theme", type=THEME)
@with_client
def show(client: Client, *, theme: int, is_json: bool) -> None:
    """Show a theme's policy, and its session count in each phase.

    \b
    Example:
      ritornello themes show ship
    """
    view = client.theme(theme)
    _say(view, is_json=is_json)
    if not is_json:
        _say_policy(view, is_json=False)


@themes.command()
@click.argument("theme", type=THEME)
@click.argument("settings", nargs=-1, metavar="[NAME=VALUE]...")
@with_client
def policy(client: Client, *, theme: int, settings: tuple[str, ...], is_json: bool) -> None:
    """Show or change a theme's policy.

    Settings such as max_attempts=5 or repeat_ms=1m override those in the workers' code. The value
    `default` removes an override.

    \b
    Examples:
      ritornello themes policy ship
      ritornello themes policy ship repeat_ms=5s backoff=fixed max_attempts=10
      ritornello themes policy ship max_active=default
    """
    changes: dict[str, Any] = {}
    for setting in settings:
        name, value = _setting(setting)
        if name in changes:
            raise click.UsageError(f"{name} is set twice")
        changes[name] = value

    to_set = {name: value for name, value in changes.items() if value != _DEFAULT}
    view = client.set_policy(theme, **to_set) if to_set else client.theme(theme)
    for name in changes:
        if name not in to_set:
            view = client.reset_policy(theme, name)
    _say_policy(_noted(view), is_json=is_json)


def _say_policy(theme: ThemeView, *, is_json: bool) -> None:
    """Print a policy. If workers have declared defaults, say where each value comes from."""
    if is_json or not theme.defaults:
        say_one(theme.policy, is_json=is_json)
        return

    def source(name: str) -> str:
        if name not in theme.manual:
            return "code" if name in theme.defaults else "default"
        return f"by hand; code: {theme.defaults[name]}" if name in theme.defaults else "by hand"

    rows = (
        (name, getattr(theme.policy, name), source(name)) for name in theme.policy.__struct_fields__
    )
    output.table(("field", "value", "from"), rows)


def _setting(text: str) -> tuple[str, int | str]:
    """Parse a setting of a policy, such as `max_attempts=5`."""
    name, equals, value = text.partition("=")
    if not equals:
        raise click.UsageError(f"{text!r} is not NAME=VALUE")
    kinds = get_type_hints(PolicyChanges)
    if name not in kinds:
        raise click.UsageError(f"there is no setting {name!r}; use one of {', '.join(kinds)}")

    if value.lower() == _DEFAULT:
        return name, _DEFAULT
    if kinds[name] not in {int, Milliseconds}:
        return name, value

    # A longer number cannot be encoded, and is out of range anyway.
    if re.fullmatch(r"-?[0-9]{1,18}", value) is None:
        or_time = ""
        if name.endswith("_ms"):
            or_time = ", or a time such as 5m"
            if value[:1] in "0123456789." and value[-1:].isalpha():
                try:
                    return name, round(1000 * duration_of(value, name))
                except ValueError as error:
                    raise click.UsageError(str(error)) from error
        expected = f"a whole number of at most 18 digits{or_time}"
        raise click.UsageError(f"{name} must be {expected}, not {value!r}")
    return name, int(value)


@themes.command()
@click.argument("theme", type=THEME)
@with_client
def pause(client: Client, *, theme: int, is_json: bool) -> None:
    """Pause the delivery of a theme's sessions.

    \b
    Example:
      ritornello themes pause ship
    """
    _say(_noted(client.pause_theme(theme)), is_json=is_json)


@themes.command()
@click.argument("theme", type=THEME)
@with_client
def resume(client: Client, *, theme: int, is_json: bool) -> None:
    """Resume the delivery of a theme's sessions.

    \b
    Example:
      ritornello themes resume ship
    """
    _say(_noted(client.resume_theme(theme)), is_json=is_json)

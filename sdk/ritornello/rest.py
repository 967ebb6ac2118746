"""Builds the requests that go over HTTP."""

from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import quote

from ritornello import fields as say
from ritornello.core.rest import Ask
from ritornello.fields import Seconds, Theme
from ritornello.names import theme_name
from ritornello.times import duration_of

_AGE_MAX_S = 999_999_999  # the server's limit. No session is as old
_PAGE = "500"
_NO_WORKERS = ("unknown_operation", "limit_exceeded")  # a worker goes on without its record

CLUSTER = Ask("GET", "/v1/cluster")
LIMITS = Ask("GET", "/v1/cluster/limits")
MEMBERS = Ask("GET", "/v1/members")


def sessions(
    theme: Theme | None,
    cursor: str | None,
    *,
    older_than: Seconds | None,
    stale: bool,
    **filters: str | None,
) -> Ask:
    """One page of the sessions of a theme, or of all themes."""
    query = {"limit": _PAGE, **{name: value for name, value in filters.items() if value}}
    if older_than is not None:
        query["older_than"] = f"{min(duration_of(older_than, 'older_than'), _AGE_MAX_S):.3f}"
    if cursor is not None:
        query["cursor"] = cursor
    if stale:
        query["consistency"] = "stale"
    path = "/v1/sessions" if theme is None else f"/v1/themes/{say.theme_of(theme)}/sessions"
    return Ask("GET", path, query)


def themes(cursor: str | None) -> Ask:
    """One page of the themes."""
    query = {"limit": _PAGE}
    if cursor is not None:
        query["cursor"] = cursor
    return Ask("GET", "/v1/themes", query)


def theme(theme: Theme) -> Ask:
    return _of_theme("GET", theme)


def policy(theme: Theme, settings: Mapping[str, Any]) -> Ask:
    """Change some settings of a policy."""
    fields = {name: value for name, value in settings.items() if value is not None}
    if not fields:
        raise ValueError("name at least one setting to change, such as max_attempts=5")
    return _of_theme("PATCH", theme, "/policy", fields)


def reset_policy(theme: Theme, setting: str) -> Ask:
    """Let a setting of a policy follow its default again."""
    return _of_theme("DELETE", theme, f"/policy/{quote(setting, safe='')}")


def defaults(theme: Theme, settings: Mapping[str, Any]) -> Ask:
    """Replace the defaults of a policy."""
    return _of_theme("PUT", theme, "/defaults", settings)


def pause(theme: Theme) -> Ask:
    """Stop handing out sessions of a theme."""
    return _of_theme("POST", theme, "/pause")


def resume(theme: Theme) -> Ask:
    """Hand out sessions of a theme again."""
    return _of_theme("POST", theme, "/resume")


def _of_theme(
    method: str, theme: Theme, what: str = "", fields: Mapping[str, Any] | None = None
) -> Ask:
    """Use the theme's name if it has one, so that the cluster learns the name."""
    number = say.theme_of(theme)
    name = theme_name(number)
    old_path = f"/v1/themes/{number}{what}"
    if name is None:
        return Ask(method, old_path, fields=fields)
    return Ask(method, f"/v1/themes/{name}{what}", fields=fields, old_path=old_path)


def declare_worker(id: str, fields: Mapping[str, Any]) -> Ask:
    """Create or replace the record of a worker, with the declarations of its functions."""
    return Ask("PUT", f"/v1/workers/{id}", fields=fields, final=_NO_WORKERS)


def renew_worker(id: str, active: int) -> Ask:
    """Keep the record of a worker from expiring."""
    return Ask("POST", f"/v1/workers/{id}/renew", fields={"active": active}, final=_NO_WORKERS)


def remove_worker(id: str) -> Ask:
    """Remove the record of a worker."""
    return Ask("DELETE", f"/v1/workers/{id}")


def questions(theme: Theme | None, cursor: str | None) -> Ask:
    """A page of open questions."""
    query = {"theme": None if theme is None else str(say.theme_of(theme)), "cursor": cursor}
    return Ask("GET", "/v1/questions", {name: one for name, one in query.items() if one})


def answer(question: str, choice: str) -> Ask:
    """Answer a question."""
    return Ask(
        "POST", f"/v1/questions/{quote(question, safe='')}/answer", fields={"choice": choice}
    )


def transfer(to: str) -> Ask:
    """Transfer leadership. Not repeated, because a retry would transfer leadership once more."""
    return Ask("POST", "/v1/cluster/transfer", fields={"to": to}, is_once=True)


def member(node_id: str, address: str) -> Ask:
    """Add a member, or change its address."""
    return Ask("PUT", _member(node_id), fields={"address": address})


def remove_member(node_id: str, *, force: bool) -> Ask:
    """Remove a member."""
    return Ask("DELETE", _member(node_id), {"force": "true"} if force else None)


def _member(node_id: str) -> str:
    if not node_id:
        raise ValueError("the id of a node must not be empty")
    return f"/v1/members/{quote(node_id, safe='')}"


def events_query(themes: Theme | Iterable[Theme] | None, kinds: Iterable[str]) -> dict[str, str]:
    query: dict[str, str] = {}
    if themes is not None:
        query["theme"] = ",".join(map(str, say.themes_of(themes)))
    found = ",".join(kinds)
    if found:
        query["kind"] = found
    return query

"""Shows the state of the cluster, and its warnings."""

import time
from collections.abc import Iterable

import click

from ritornello.cli import UNAVAILABLE, output
from ritornello.cli.calling import with_client
from ritornello.errors import RequestError
from ritornello.models import ClusterView, ClusterWarning, MemberView
from ritornello.sync import Client

_IDLE_S = 0.3  # pause between the two checks for workers


@click.command()
@with_client
def status(client: Client, *, is_json: bool) -> None:
    """Show the leader, the number of sessions, and the condition of each member.

    For each member, the command shows the version, how many log entries are missing, the free disk
    space, and how far the clock is ahead of the others.

    Standard error shows what needs attention, since when, and what to do.

    The exit status is 5 if the node that answers knows no leader.

    \b
    Examples:
      ritornello status
      ritornello --url http://a:7601,http://b:7601 --json status
    """
    found = client.cluster()
    problems = {found.node: found.problem}
    if is_json:
        output.say_json(found)
    else:
        members = _members(client)
        _say_status(found, members)
        problems = {one.id: one.problem or "" for one in members.values()} | problems
    if is_json or found.warnings is None:
        for node, problem in problems.items():
            if problem:
                output.note(f"ritornello: {node} refuses requests: {problem}")
    else:
        _say_warnings(found.warnings)
    if not found.leader:
        raise SystemExit(UNAVAILABLE)
    if not is_json and found.warnings is None:
        _warn_of_idle_themes(client)


def _say_warnings(found: Iterable[ClusterWarning]) -> None:
    for one in found:
        since = output.moment(one.since_ms)
        output.note(f"ritornello: {output.plain(one.text)}, since {since}")
        output.note(f"  {output.plain(one.help)}")


def _warn_of_idle_themes(client: Client) -> None:
    """Warn if due sessions have no worker. Checks twice, to give workers time to take them."""
    before = {one.theme: one.oldest_due_ms for one in client.themes() if one.lacks_worker}
    if not before:
        return
    time.sleep(_IDLE_S)
    for one in client.themes():
        if one.lacks_worker and before.get(one.theme) == one.oldest_due_ms:
            output.note(
                f"ritornello: no worker takes the due sessions of theme "
                f"{one.theme_name or one.theme} ({one.ready}), the oldest since "
                f"{output.moment(one.oldest_due_ms)}"
            )


def _members(client: Client) -> dict[str, MemberView]:
    """The members by their ids. Empty if the server is too old to list members."""
    try:
        return {one.id: one for one in client.members()}
    except RequestError:
        return {}


def _say_status(found: ClusterView, members: dict[str, MemberView]) -> None:
    output.say(
        f"{found.node} answers; {found.leader or 'no node'} leads in term {found.term}; "
        f"{found.sessions} sessions, {found.waiting_operations} operations wait"
    )
    standbys = {one.id for one in members.values() if one.standby}
    rows = [
        (
            one.node,
            "leader" if one.is_leader else "standby" if one.node in standbys else "",
            "connected" if one.is_connected else "NOT CONNECTED",
            *_condition(members.get(one.node)),
        )
        for one in found.members
    ]
    columns = ("node", "role", f"seen by {found.node}", "version", "lag", "disk", "clock")
    output.table(columns, rows)


def _condition(one: MemberView | None) -> tuple[object, ...]:
    if one is None:
        return (None,) * 4
    free_bytes, off_ms = one.disk_free_bytes, one.clock_off_ms
    return (
        one.version,
        one.lag,
        None if free_bytes is None else f"{output.size(free_bytes)} free",
        None if off_ms is None else f"{off_ms:+} ms",
    )

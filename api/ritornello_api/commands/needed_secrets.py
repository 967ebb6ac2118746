"""Counts the sealed values in a backup by the id of their secret, without opening them."""

from collections import Counter
from collections.abc import Iterable

import click

from ritornello_api.commands.formatting import counted
from ritornello_cluster.history.rows import Copy
from ritornello_runs.values import secrets_in
from ritornello_state import StateMachine
from ritornello_state.records import SCHEDULE_KEY


def secrets_in_state(machine: StateMachine) -> Counter[str]:
    """Search all data of sessions, messages and values, and the schedules that may come back."""
    counts: Counter[str] = Counter()
    for piece in machine.capture_everything().pieces():
        for record in piece:
            for data in (*record.chunks, *(record.fields or ())):
                if isinstance(data, bytes) and (ids := secrets_in(data)):
                    counts.update(ids)

    # An abandoned function's schedule may come back, so its call still needs its secrets.
    for theme, function in machine.functions.items():
        removal = function.removal
        if removal is None or not removal.is_abandoned or removal.has_begun:
            continue
        if machine.session((theme, SCHEDULE_KEY)) is None:
            counts.update(secrets_in(removal.call))
    return counts


def secrets_in_history(pages: Iterable[Copy]) -> Counter[str]:
    rows = (row for page in pages for row in page.rows)
    return Counter(secret_id for row in rows for secret_id in secrets_in(row.details or b""))


def report_secrets(in_state: Counter[str], in_history: Counter[str]) -> None:
    """Print a line for each secret. Scripts read the standard output, so use standard error."""
    for secret_id, count in sorted((in_state + in_history).items()):
        part = f", {in_history[secret_id]} of them in the history" if in_history[secret_id] else ""
        click.echo(f"secret {secret_id}: {counted(count, 'sealed value')}{part}", err=True)

"""Shows the traceback that a handler has stored in its session."""

import msgspec

from ritornello.app.handler_errors import StoredError
from ritornello.cli import output
from ritornello.errors import RitornelloError
from ritornello.functions.backend.needed_secrets import values_of
from ritornello.models import SessionView
from ritornello.runs.records import ERROR
from ritornello.sessions.bridge import run
from ritornello.sessions.client import Client as LoopClient
from ritornello.sync import Client


def print_last_error(client: Client, view: SessionView) -> None:
    """Print the stored traceback with its own attempt and reason, which may not be the last."""
    if view.size_bytes <= sum(map(len, view.chunks)):  # it has no values
        return
    try:
        value = run(values_of(LoopClient.beside(client, blocks=True), view.id)).get(ERROR)
        if value is None:
            return
        error = msgspec.json.decode(value, type=StoredError)
    except LookupError:  # the server is too old
        return
    except (RitornelloError, msgspec.DecodeError) as problem:
        output.note(f"cannot read the stored traceback: {output.plain(problem)}")
        return

    heading = f"attempt {error.attempt} failed on the worker {error.worker}: {error.reason}"
    lines = [output.plain(line) for line in (heading, *error.traceback.splitlines())]
    # In a pipe, a script would take lines on standard output for chunks.
    show = output.say if output.is_terminal() else output.note
    show("\n".join(lines))

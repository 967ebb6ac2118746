"""Finds the cause of an open run, and notes it for counts while the run is parked.

The journal and the history of a parked session cannot change, so its note stays right.
"""

from collections.abc import Callable
from functools import lru_cache

from ritornello_api.node.readonly import Session
from ritornello_runs.causes import cause_of
from ritornello_runs.records import call_of
from ritornello_runs.tasks import task_of
from ritornello_state import Phase
from ritornello_state.operations import CAUSE_NAMES
from ritornello_state.shards import Shards

Notes = Shards[int, tuple[str, str, str]]  # the cause, the step and the task of parked runs, by id
_shared = lru_cache(256)(tuple)  # returns one object for equal notes, to save memory


def is_run(session: Session) -> bool:
    """Whether an open session is a run."""
    first = session.chunks[0] if session.chunks else b""
    return first.startswith(b'{"function":') or call_of(first) is not None


def cause_of_session(session: Session) -> tuple[str, str, str]:
    """The cause, the error and the step of the run in a session."""
    for one in reversed(session.history):
        if (ending := CAUSE_NAMES[one.cause]) != "shutdown":
            return cause_of(ending, one.reason, session.chunks)
    return "", "", ""


def note(notes: Notes, session: Session | None, name_of: Callable[[int], str]) -> None:
    """Add a note if the session is a parked run."""
    if session is not None and session.phase is Phase.PARKED and is_run(session):
        cause, _, step = cause_of_session(session)
        task = task_of(name_of(session.theme.theme_id), session.group)
        notes.put(session.session_id, _shared((cause, step, task)))

"""What the cluster stores of an error, by the option `errors` of handlers, functions and tasks.

A message may contain data, so it is stored only on request, and then masked. In a run,
Ritornello's own errors keep theirs, because they say how to repair it.
"""

from itertools import islice
from traceback import StackSummary, format_exception, walk_tb
from typing import Literal

from ritornello.functions.values.final import first_error, text_of
from ritornello.runs.causes import with_own_place
from ritornello.runs.lines import error_line
from ritornello.runs.masking import mask_credentials
from ritornello.sessions.failure_reasons import kind_of_error
from ritornello.values.encoding import NotKept
from ritornello.workers.tracebacks import causes_of

Errors = Literal["type", "place", "message"]

_CHAINED_MAX = 10  # an exception group may have thousands of errors
_OWN = "_ritornello_own"
# As a part of the traceback, this reaches each tool that shows one.
_NO_MESSAGE = 'The message is in the worker\'s log. To store it too, set errors="message".\n'


class OwnNote(str):
    """A note that Ritornello adds to an error. Unlike others, it is always stored."""

    __slots__ = ()


def as_own[E: Exception](error: E) -> E:
    """Mark a built-in exception whose message is Ritornello's own, and so may be stored."""
    vars(error)[_OWN] = True
    return error


def summary_of(error: Exception, errors: Errors) -> str:
    """Describe an error in one line: its kind, and perhaps the first line of its message."""
    error = first_error(error)
    return _line_of(error, text_of(error) if errors == "message" else _own_text_of(error))


def trace_of(
    error: BaseException, errors: Errors, chars_max: int, place: str = "", *, keeps_own: bool = True
) -> str:
    """The end of an error's traceback, with the program's own `place`, as valid Unicode."""
    if errors == "message":
        trace = mask_credentials("".join(format_exception(error)))
    else:
        trace = _outline_of(error, keeps_own=keeps_own)
    # The name of a file may not be valid Unicode.
    return with_own_place(trace[-chars_max:], place).encode(errors="backslashreplace").decode()


def _own_text_of(error: BaseException) -> str:
    """The message of an error that Ritornello has worded, without values. Empty for others."""
    if isinstance(error, NotKept):
        return error.reason
    is_own = type(error).__module__.startswith("ritornello.") or _OWN in vars(error)
    return text_of(error) if is_own else ""


def _line_of(error: BaseException, text: str) -> str:
    return error_line(kind_of_error(error), mask_credentials(text))


def _outline_of(error: BaseException, *, keeps_own: bool) -> str:
    """A traceback with only files, lines, functions and kinds. Source lines may contain secrets."""
    parts = []
    hint = ""
    for chained in islice(causes_of(error), _CHAINED_MAX):
        frames = [
            f'  File "{frame.filename}", line {frame.lineno}, in {frame.name}\n'
            for frame in StackSummary.extract(walk_tb(chained.__traceback__), lookup_lines=False)
        ]
        heading = "Traceback (most recent call last):\n" if frames else ""
        text = _own_text_of(chained) if keeps_own else ""
        notes = [note for note in vars(chained).get("__notes__", ()) if type(note) is OwnNote]
        lines = [_line_of(chained, text), *notes]
        parts.append(heading + "".join(frames) + "\n".join(lines) + "\n")
        if not text:
            hint = _NO_MESSAGE
    return "\n".join(reversed(parts)) + hint  # Python prints the outermost error last too

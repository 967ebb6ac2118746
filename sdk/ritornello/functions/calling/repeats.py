"""Finds out whether a start has got an existing run with other arguments.

The answer to a start lacks the arguments, so they must be read. Programs may repeat starts all the
time. Therefore a process compares only the first few of each function.
"""

from contextlib import suppress
from inspect import BoundArguments

from ritornello.functions.backend.access import Access
from ritornello.functions.backend.routes import Answer, path_of
from ritornello.functions.backend.unsealing import Unsealer
from ritornello.functions.definition import LOOKS_MAX, Definition
from ritornello.functions.execution.context import current
from ritornello.functions.execution.guard.watching import warn
from ritornello.functions.execution.operations import calling_line
from ritornello.functions.log import warn_once
from ritornello.runs.records import Call, call_of
from ritornello.transport.rest import Ask

# The timeout for reading the existing run. The start has already succeeded, so the caller must not
# wait for the end of an outage.
_READ_S = 1.0
_OTHER = (
    "{} already has a run with this key and other arguments. The start returns that run, and "
    "ignores the new arguments. Give different work a different key"
)


async def has_other_arguments(access: Access, definition: Definition, id: str, call: Call) -> bool:
    """Compare a call with that of a run. False if the run's arguments are unknown."""
    if definition.for_run is not None:  # a task's key is made from its arguments
        return False
    definition.repeats += 1
    is_due = definition.repeats <= LOOKS_MAX or access.backend.test_environment is not None
    if is_due and access.backend.has_guard:
        with suppress(Exception):  # the read may fail, and so may the classes of the arguments
            first = await _first_call(access, definition.name, id)
            if first is not None and (first.args, first.kwargs) != (call.args, call.kwargs):
                return _bound(definition, first) != _bound(definition, call)
    return False


def warn_of_other_arguments(access: Access, function: str) -> None:
    warn_of_start(
        access, f"{function}.start", _OTHER.format(function), code="start_arguments_ignored"
    )


def warn_of_start(access: Access, subject: str, text: str, *, code: str) -> None:
    """Warn of the calling line, in a run or outside of one."""
    line = calling_line()
    if (task := current.get()) is not None:
        warn(task.activation, subject, text, line, code=code)
    else:
        warn_once(
            (subject, line),
            text,
            *line,
            is_test=access.backend.test_environment is not None,
            code=code,
        )


async def _first_call(access: Access, function: str, id: str) -> Call | None:
    client = access.client
    opener = Unsealer(access.backend.secrets, function)
    view = await client.get(id, timeout=_READ_S)
    if view.phase != "done":
        call = call_of(opener.session(view).chunks[0])
        return None if call is None or call.restarted else call
    ask = Ask("GET", path_of(id), is_json=True)
    ended = opener.answer(await client._bridge.wait(client._core.rest(ask, Answer, _READ_S)))
    return Call(function, ended.args, ended.kwargs or {}) if isinstance(ended.args, list) else None


def _bound(definition: Definition, call: Call) -> BoundArguments:
    args, kwargs = definition.arguments(call)
    bound = definition.signature.bind(*args, **kwargs)
    bound.apply_defaults()
    return bound

"""Refuses a start whose key belongs to a run with other arguments.

The answer to a start lacks the arguments, so they must be read. A start is refused only if they are
known to differ.
"""

from contextlib import suppress
from inspect import BoundArguments
from typing import Literal, get_args

from ritornello.errors import KeyConflict, Outcome, SessionNotFound
from ritornello.functions.backend.routes import Answer, path_of
from ritornello.functions.backend.unsealing import Unsealer
from ritornello.functions.definition import Definition
from ritornello.models import SessionView
from ritornello.runs.records import Call, call_of
from ritornello.sessions.client import Client
from ritornello.transport.rest import Ask
from ritornello.values.changes import differing_field

StartConflict = Literal["compare", "return_existing"]


def check_on_conflict(on_conflict: StartConflict) -> None:
    if on_conflict not in get_args(StartConflict):
        raise ValueError(f'on_conflict is {on_conflict!r}; use "compare" or "return_existing"')


async def refuse_other_arguments(
    definition: Definition, view: SessionView, call: Call, client: Client
) -> None:
    """Raise `KeyConflict` if the run in `view` has other arguments than `call`."""
    opener = Unsealer(definition.access.backend.secrets, definition.name)
    first = await first_call(client, opener, view)
    if first is not None and (path := _difference(definition, first, call)):
        detail = (
            f"run {view.id} of {definition.name} has this key, and other arguments: {path} "
            'differs. Use another key, or pass on_conflict="return_existing" to get that run'
        )
        fields = {"detail": detail, "holder": view.id, "phase": view.phase}
        raise KeyConflict({"code": "key_conflict", "outcome": Outcome.NOT_APPLIED.value, **fields})


async def first_call(client: Client, opener: Unsealer, view: SessionView) -> Call | None:
    """The call that has started a run. None if it is unknown."""
    if view.phase != "done":
        call = call_of(opener.session(view).chunks[0]) if view.chunks else None
        return None if call is None or call.restarted else call

    try:
        ask = Ask("GET", path_of(view.id), is_json=True)
        ended = opener.answer(await client._rest(ask, Answer, None))
    except SessionNotFound:
        return None
    if not isinstance(ended.args, list) or ended.restarted:
        return None
    return Call(ended.function, ended.args, ended.kwargs or {})


def _difference(definition: Definition, first: Call, second: Call) -> str | None:
    """The first parameter or field that is known to differ."""
    if isinstance(first.args, str) or isinstance(second.args, str):  # large, or still sealed
        return None
    if (first.args, first.kwargs) == (second.args, second.kwargs):
        return None
    with suppress(Exception):  # the classes of the arguments may raise anything
        others = _bound(definition, second).arguments
        for name, value in _bound(definition, first).arguments.items():
            if value is not others[name] and value != others[name]:
                return name + differing_field(value, others[name])
    return None


def _bound(definition: Definition, call: Call) -> BoundArguments:
    args, kwargs = definition.arguments(call)
    bound = definition.signature.bind(*args, **kwargs)
    bound.apply_defaults()
    return bound

"""Receives messages in a function, and checks the types of their data."""

from collections.abc import Coroutine, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import msgspec

from ritornello.errors import InvalidMessage
from ritornello.fields import Seconds
from ritornello.functions.core.waits import For, Wait
from ritornello.functions.execution import operations
from ritornello.functions.execution.context import Task, refuse
from ritornello.functions.execution.guard.watching import look
from ritornello.functions.execution.leaks import warn_if_plain_run, warn_if_sealed_run
from ritornello.models import SessionMessage
from ritornello.runs.questions import belongs_to_question
from ritornello.runs.records import Record
from ritornello.runs.values import is_sealed, is_too_deep, reference_in
from ritornello.values.encoding import check_kind, check_unions, decode
from ritornello.values.messages import bare_word_in, json_of_message, read_message, too_deep

# Messages that look false but would count as true, each with the type that `receive` has asked for.
_SEEM_FALSE = ((b"False", Any), (b"None", Any), (b"", bool))


class Message(NamedTuple):
    """What `App.receive` returns for several names."""

    name: str
    data: Any


def receive(
    task: Task,
    names: str | Iterable[str] | Mapping[str, Any],
    timeout: Seconds | None,
    kind: Any,  # noqa: ANN401 - any type
) -> Coroutine[Any, Any, Any]:
    """Number a wait for a message, and return the coroutine that waits."""
    try:
        kinds = _kinds_by_name(names, kind)
    except TypeError as error:
        refuse(error)

    accepted = tuple(sorted(kinds))  # a set has no stable order
    record = Record(task.count(), task.path, receive=" or ".join(accepted))
    # A wait for a message may never end. So it is shielded from a cancellation only if the task is
    # already undoing its steps because of that cancellation, or is in `finally`.
    wait = Wait(For.MESSAGE, task, record, None, task.is_undoing_for_cancel(), accepted)
    wait.refuses = partial(_refuses, task.activation.inbox, kinds)
    return _receive(task, wait, timeout, kinds, has_one=isinstance(names, str))


def _kinds_by_name(names: str | Iterable[str] | Mapping[str, Any], kind: object) -> dict[str, Any]:
    """Check the arguments of `receive`. Raises TypeError."""
    if isinstance(names, Mapping):
        if kind is not Any:
            raise TypeError("receive has a type for each name already, so leave out `type`")
        kinds = dict(names)
    else:
        kinds = dict.fromkeys([names] if isinstance(names, str) else names, kind)
    if not kinds or not all(isinstance(name, str) for name in kinds):
        raise TypeError('receive takes a name, or a list of names such as ["paid", "cancelled"]')
    for name, data_type in kinds.items():
        if data_type is not Any:
            check_kind(data_type, f"the message {name}")
            check_unions(data_type, f"the message {name}")
    return kinds


async def _receive(
    task: Task, wait: Wait, timeout: Seconds | None, kinds: dict[str, Any], *, has_one: bool
) -> Any:  # noqa: ANN401
    activation = task.activation
    if timeout is not None:
        wait.length_ms = operations.length_ms(task, timeout, "timeout")
    look(activation, wait)
    operations.ask(activation, wait)
    await activation.wait(wait)

    event = operations.event_of(activation, wait)
    number = event.message
    if not isinstance(number, int):
        return None
    if activation.anew is not None:
        activation.unused.append(number)

    message = activation.inbox[number]
    activation.new_messages = activation.new_messages or []
    activation.new_messages.append(message)

    reference = reference_in(message.data)
    json = message.data if reference is None else activation.large_value(reference)
    if is_sealed(reference):
        warn_if_plain_run(activation, "a sealed message")
    elif reference is None and json not in {b"", b"true"} and not belongs_to_question(message.name):
        warn_if_sealed_run(activation)
    activation.known.add(json)
    what = f"message {number}, named {message.name},"
    try:
        data = _read(json, kinds[message.name], what, is_refused=event.refused)
    except TypeError as error:
        invalid = InvalidMessage(str(error))
        invalid.name = message.name
        invalid.number = message.number
        raise invalid from None
    return data if has_one else Message(message.name, data)


def _refuses(inbox: Mapping[int, SessionMessage], kinds: dict[str, Any], number: int) -> bool:
    message = inbox[number]
    return _doubt_about(message.data, kinds[message.name]) is not None


def _doubt_about(data: bytes, kind: Any) -> str | None:  # noqa: ANN401 - any type
    """Explain if the sender seems to mean "false", but the function would get a true value."""
    word = bare_word_in(data)
    if word is not None and kind is Any and not read_message(word):
        return (
            "came as text/plain, and its text would count as true. Give `receive` a type, such as "
            "type=bool or type=str, or send it as application/json"
        )
    if (data.strip(), kind) in _SEEM_FALSE:
        return (
            f"contains {data.strip().decode() or 'nothing'}, which would count as true. Send true "
            "or false, as in JSON"
        )
    return None


def _read(data: bytes, kind: Any, what: str, *, is_refused: bool) -> Any:  # noqa: ANN401
    """Decode a message. Raises TypeError if the function cannot take it."""
    # Check again, because `receive` may have got a type since the refusal was recorded.
    if is_refused and (doubt := _doubt_about(data, kind)):
        raise TypeError(f"{what} {doubt}")

    plain = read_message(data)
    if isinstance(plain, str | bytes) and is_too_deep(data):
        raise TypeError(too_deep(what))
    if kind is Any:
        return plain
    try:
        typed = decode(json_of_message(data), kind, f"{what} does not fit")
    except TypeError:
        # A text such as `false`, sent as text/plain, may also mean that JSON value.
        if (word := bare_word_in(data)) is not None:
            with suppress(TypeError):
                return decode(msgspec.Raw(word), kind, what)
        raise
    if isinstance(plain, bytes) and typed != plain:  # `typed` is the Base64 of the bytes
        raise TypeError(f"{what} does not fit: it is not text in UTF-8")
    return typed

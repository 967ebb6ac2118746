"""Receives messages in a function, and checks the types of their data."""

from collections.abc import Coroutine, Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from ritornello.errors import InvalidMessage
from ritornello.fields import Seconds
from ritornello.functions.core.waits import For, Wait
from ritornello.functions.execution import operations
from ritornello.functions.execution.activation import Task
from ritornello.functions.execution.guard.watching import look, warn_always
from ritornello.functions.execution.leaks import warn_if_plain_run, warn_if_sealed_run
from ritornello.functions.values.encoding import check_kind, decode
from ritornello.functions.values.messages import bare_word_in, read_message, too_deep
from ritornello.runs.questions import belongs_to_question
from ritornello.runs.records import Record
from ritornello.runs.values import is_sealed, is_too_deep, reference_in

_SEEM_FALSE = ((b"False", Any), (b"None", Any), (b"", bool))  # with the type of their `receive`
_NO_JSON = "the message {} contains {}, which counts as true. Send true or false, as in JSON"
_IS_TRUE = (
    "the message {} came as text/plain, so it is the text {!r}, which counts as true. Give "
    "`receive` a type, such as type=bool or type=str, or send it as application/json"
)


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
    if isinstance(names, Mapping):
        if kind is not Any:
            raise TypeError("receive has a type for each name already, so leave out `type`")
        kinds = dict(names)
    else:
        kinds = dict.fromkeys([names] if isinstance(names, str) else names, kind)
    if not kinds or not all(isinstance(one, str) for one in kinds):
        raise TypeError('receive takes a name, or a list of names such as ["paid", "cancelled"]')
    for name, one in kinds.items():
        if one is not Any:
            check_kind(one, f"the message {name}")
    accepted = tuple(sorted(kinds))  # a set has no stable order
    record = Record(task.count(), task.path, receive=" or ".join(accepted))
    # A wait for a message may never end, so only the undoing of a cancellation is spared.
    wait = Wait(For.MESSAGE, task, record, None, task.is_undoing() and task.undoes, accepted)
    return _receive(task, wait, timeout, kinds, has_one=isinstance(names, str))


async def _receive(
    task: Task, wait: Wait, timeout: Seconds | None, kinds: dict[str, Any], *, has_one: bool
) -> Any:  # noqa: ANN401
    activation = task.activation
    if timeout is not None:
        wait.length_ms = operations.length_ms(task, timeout, "timeout")
    look(activation, wait)
    activation.ask(wait)
    await activation.wait(wait)
    number = operations.event_of(activation, wait).message
    if not isinstance(number, int):
        return None
    if activation.anew is not None:
        activation.unused.append(number)
    found = activation.inbox[number]
    reference = reference_in(found.data)
    json = found.data if reference is None else activation.large_value(reference)
    if is_sealed(reference):
        warn_if_plain_run(activation, "a sealed message")
    elif reference is None and json not in {b"", b"true"} and not belongs_to_question(found.name):
        warn_if_sealed_run(activation)
    activation.known.add(json)
    try:
        data = _read(json, kinds[found.name], f"message {number}, named {found.name},")
    except TypeError as error:
        invalid = InvalidMessage(str(error))
        invalid.name, invalid.number = found.name, found.number
        raise invalid from None
    word = bare_word_in(json)
    if word is not None and kinds[found.name] is Any and not read_message(word):
        text = _IS_TRUE.format(found.name, data)
        warn_always(activation, "text/plain", text, operations.calling_line())
    elif (json.strip(), kinds[found.name]) in _SEEM_FALSE:
        text = _NO_JSON.format(found.name, json.strip().decode() or "nothing")
        warn_always(activation, f"message {found.name}", text, operations.calling_line())
    return data if has_one else Message(found.name, data)


def _read(data: bytes, kind: Any, what: str) -> Any:  # noqa: ANN401
    """Decode a message. Raises TypeError if the function cannot take it."""
    found = read_message(data)
    if isinstance(found, str | bytes) and is_too_deep(data):
        raise TypeError(too_deep(what))
    if kind is Any:
        return found
    try:
        typed = decode(msgspec.Raw(msgspec.json.encode(found)), kind, f"{what} does not fit")
    except TypeError:
        if (word := bare_word_in(data)) is not None:
            with suppress(TypeError):
                return decode(msgspec.Raw(word), kind, what)
        raise
    if isinstance(found, bytes) and typed != found:  # it would be their Base64
        raise TypeError(f"{what} does not fit: it is not text in UTF-8")
    return typed

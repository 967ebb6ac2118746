"""Encodes arguments and results as JSON, and decodes them by the annotations of functions.

A value that would change when it is encoded and decoded is refused. Dataclasses, attrs, Pydantic
models, dates and enums need an annotation. Without an annotation, only plain data is possible:
text, numbers, lists and so on. In plain data, a tuple becomes a list, and a member of `StrEnum` or
`IntEnum` becomes its value.
"""

import inspect
import uuid
from annotationlib import Format, get_annotations
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from types import FunctionType, NoneType
from typing import Any, TypeVar, get_type_hints
from weakref import WeakKeyDictionary

import msgspec

from ritornello.values.annotations import evaluate
from ritornello.values.changes import change, unreadable, unwritable, with_advice
from ritornello.values.dict_subclasses import disguise_in, is_suspect
from ritornello.values.equality import equality_for
from ritornello.values.exact_readers import reader_in_runs
from ritornello.values.faults import Fault
from ritornello.values.kinds import arguments_of, class_of, resolved, with_self
from ritornello.values.readers import fault_of, unsupported_in
from ritornello.values.unions import ambiguity_in
from ritornello.values.unset import write_marking_unset
from ritornello.values.writers import write

# Return annotations by function, because reading them is slow.
_answers: WeakKeyDictionary[Callable[..., Any], Any] = WeakKeyDictionary()

# If a value of these types can be written, it is the same when it is read back.
_SAFE = {NoneType, bool, str}
_SAFE_BITS = 63  # so is an int of this size

# The standard library has no annotations. Class methods, such as `now`, return their class too.
_STANDARD: dict[Any, type] = {
    **{kind: kind for kind in (date, datetime, time, timedelta, Decimal, uuid.UUID)},
    **{
        maker: uuid.UUID
        for name, maker in vars(uuid).items()
        if name.removeprefix("uuid").isdigit()
    },
}


class NotKept(TypeError):
    """A value cannot be stored, or would change when it is read back.

    `written` is the value's JSON, which may be readable with another type annotation. It is None
    if the value cannot be written at all.
    """

    def __init__(
        self,
        subject: str,
        fault: Fault | None = None,
        written: msgspec.Raw | None = None,
        kind: object = Any,
    ) -> None:
        super().__init__(subject if fault is None else f"{subject}: {fault}")
        self.written = written
        self._subject = subject
        self._fault = fault
        self._kind = kind

    @property
    def reason(self) -> str:
        """The text without values and keys of dicts, which the cluster may store."""
        if self._fault is None:
            return self._subject
        why = self._fault.without_data(bytes(self.written or b""), self._kind)
        return f"{self._subject}: {why}"

    def with_advice(self, advice: str) -> NotKept:
        """A copy with other advice than to annotate the value, and without `written`."""
        fault = self._fault
        if fault is not None:
            fault = fault._replace(why=with_advice(fault.why, advice))
        return NotKept(self._subject, fault, kind=self._kind)

    def reworded(self, subject: str, advice: str) -> NotKept:
        """A copy with another subject, and with advice at its end."""
        fault = self._fault or Fault("$", self._subject)
        fault = fault._replace(why=f"{fault.why}. {advice}")
        return NotKept(subject, fault, self.written, self._kind)


class UnknownType:
    """An annotation that cannot be evaluated. Decoding fails for each value except None."""

    def __init__(self, why: str) -> None:
        self.why = why


def encode(value: Any, kind: Any, what: str) -> msgspec.Raw:  # noqa: ANN401 - any value
    """Encode a value as JSON. Raises `NotKept` if the value changes when it is read as `kind`.

    `what` names the value in errors.
    """
    encoded = msgspec.Raw(write_plain(value, what, write_marking_unset))
    _check_read_back(value, encoded, kind, what, may_drop_keys=True)
    return encoded


def encode_input(value: Any, kind: Any, what: str) -> msgspec.Raw:  # noqa: ANN401 - any value
    """Encode a payload or an argument, like `encode`, but exactly as its caller gave it.

    An undeclared key is refused, or a misspelt one would silently become a default.
    """
    encoded = msgspec.Raw(write_plain(value, what, write_marking_unset))
    _check_read_back(value, encoded, kind, what, may_drop_keys=False)
    return encoded


def _check_read_back(
    value: object, encoded: msgspec.Raw, kind: object, what: str, *, may_drop_keys: bool
) -> None:
    is_safe = type(value) in _SAFE or (type(value) is int and value.bit_length() <= _SAFE_BITS)
    if is_safe and (kind is Any or kind is type(value)):
        return
    if is_suspect(value, encoded, kind) and (fault := _run_search(disguise_in, value)):
        raise NotKept(what, fault, kind=kind)
    if type(kind) is UnknownType:
        return

    try:
        back = reader_in_runs(kind).decode(encoded)
    except Exception as error:
        raise NotKept(what, _run_search(unreadable, value, kind, error), encoded, kind) from error
    try:
        if equality_for(kind)(value, back):
            return
    except Exception:  # noqa: BLE001, S110 - a user's class may raise anything
        pass

    # An unequal value may still be right, such as a text that is annotated as a date.
    changed = _run_search(partial(change, may_drop_keys=may_drop_keys), value, back, kind)
    if changed is not None:
        raise NotKept(what, changed, encoded, kind)


def write_plain(value: object, what: str, writer: Callable[[object], bytes] = write) -> bytes:
    """Write a value for readers that get plain JSON values. Raises `NotKept`."""
    try:
        return writer(value)
    except Exception as error:  # a user's class may raise anything
        fault = _run_search(unwritable, value, error)
        raise NotKept(f"{what} cannot be written as JSON", fault, kind=type(value)) from error


def _run_search(search: Callable[..., Fault | None], *args: Any) -> Fault | None:  # noqa: ANN401
    try:
        return search(*args)
    except RecursionError:
        return Fault("$", "it is nested too deeply")


def check_kind(kind: Any, what: str) -> None:  # noqa: ANN401 - any type
    """Raise TypeError if no value of this type can ever be read back."""
    fault = fault_of(kind)
    if fault is not None:
        raise TypeError(f"{what} could not be read back: {fault}")


def check_supported(kind: Any, what: str) -> None:  # noqa: ANN401 - any type
    """Raise TypeError if a type has a form that its reader does not know."""
    with suppress(NameError):  # the type of a field is not defined yet
        if form := unsupported_in(kind):
            raise TypeError(f"{what} could not be read back: {form}")


def check_unions(kind: Any, what: str) -> None:  # noqa: ANN401 - any type
    """Raise TypeError if one member of a union could be read as another."""
    try:
        ambiguity = ambiguity_in(kind)
    except NameError:  # the type of a field is not defined yet
        return
    if ambiguity is not None:
        raise TypeError(f"{what} has an ambiguous union: {ambiguity}")


def decode(encoded: msgspec.Raw, kind: Any, what: str) -> Any:  # noqa: ANN401 - any value
    """Decode a value. Raises TypeError if the value does not fit the type `kind`."""
    if type(kind) is UnknownType:
        if bytes(encoded) == b"null":
            return None
        raise TypeError(f"{what}: {kind.why}")
    try:
        return reader_in_runs(kind).decode(encoded)
    except Exception as error:
        raise TypeError(f"{what}: {error}") from error


def types_of(call: Callable[..., Any]) -> dict[str, Any]:
    """Read the annotations of a function. Raises TypeError for undefined names."""
    try:
        return get_type_hints(call, include_extras=True)
    except (AttributeError, ImportError, NameError) as error:
        raise TypeError(
            f"cannot read the annotations of {name_of(call)}: {error}. Is this name imported only "
            "for type checkers, or defined in a function?"
        ) from error


def type_of_answer(call: Callable[..., Any]) -> Any:  # noqa: ANN401 - any type
    """Return the annotated type of a function's result, after `await`, or `Any` if unknown."""
    call = _within(call)
    function = getattr(call, "__func__", call)  # unwrap a bound method
    try:
        kind = _answers[function]
    except KeyError, TypeError:  # TypeError: `function` is not hashable
        kind = _type_of_answer(function)
        with suppress(TypeError):
            _answers[function] = kind

    if not inspect.ismethod(call):
        return kind
    owner = call.__self__
    return with_self(kind, owner if isinstance(owner, type) else type(owner))


def set_type_of_answer(call: Callable[..., Any], kind: type) -> None:
    """Say which of its overloads a function of this library has as a step."""
    _answers[call] = kind


def _type_of_answer(call: Callable[..., Any]) -> Any:  # noqa: ANN401 - any type
    if (standard := _standard_type_of(call)) is not None:
        return standard

    call = inspect.unwrap(call)
    if not (inspect.isroutine(call) or inspect.isclass(call)):
        call = type(call).__call__
    try:
        annotations = get_annotations(call, format=Format.FORWARDREF)
        kind = evaluate(annotations["return"], call) if "return" in annotations else Any
        if class_of(awaitable := resolved(kind)) in (Awaitable, Coroutine):
            kind = (Any, *arguments_of(awaitable))[-1]
    except AttributeError, NameError, TypeError:  # the function may be from a library
        return Any
    return Any if isinstance(kind, TypeVar) else kind


def _standard_type_of(call: Callable[..., Any]) -> type | None:
    maker = getattr(call, "__self__", call)
    return _STANDARD.get(maker) if type(maker) in {type, FunctionType} else None


def _within(call: Callable[..., Any]) -> Callable[..., Any]:
    while isinstance(call, partial):
        call = call.func
    return call


def name_of(call: Callable[..., Any]) -> str:
    """Return the name of a function, also of a `partial` or callable object."""
    call = _within(call)
    name = getattr(call, "__name__", None) or type(call).__name__
    # An old journal has a result such as a date or UUID as text, under the bare name. The type as
    # a prefix keeps the two apart.
    standard = _standard_type_of(call)
    return name if standard is None else f"{standard.__name__.lower()}.{name}"

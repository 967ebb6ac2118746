"""Final errors, which retries cannot fix. Steps record such errors as results.

A record has the names of the error's class and base classes. To recreate the error, these names are
looked up only among the types in the function's `final` and their subclasses. So reading a journal
never imports a module.
"""

import json
from contextlib import suppress
from inspect import ismemberdescriptor
from typing import Any

import msgspec
from msgspec.structs import replace

from ritornello.functions.values.shapes import Restorer, Shape, full_name, shape_of
from ritornello.runs.records import Raised

Final = type[Exception] | tuple[type[Exception], ...]

_VALUE_BYTES = 65_536  # limit for an attribute: some are large, such as `JSONDecodeError.doc`
RECORD_BYTES = 900_000  # leaves room for other fields: a record can have up to 1 MiB
_MARK = "_ritornello_final"
_NO_JSON = (msgspec.MsgspecError, TypeError, ValueError, RecursionError)


def raised_of(error: Exception) -> Raised:
    """Record an error of a step, without attributes that are too large or not JSON."""
    text = text_of(error)
    args = [text]
    attributes: dict[str, Any] = {}
    with suppress(*_NO_JSON):
        args = _plain([*error.args])

    size = len(msgspec.json.encode((text, args)))
    for attribute, value in _attributes(error).items():
        with suppress(*_NO_JSON):
            plain = _plain({attribute: value})
            size += len(msgspec.json.encode(plain))
            if size <= RECORD_BYTES:
                attributes |= plain
    return Raised(_names(type(error)), text, args, attributes)


def with_shapes(raised: Raised, error: Exception) -> Raised:
    """Add the types of those attributes that are the same when they are read back."""
    shapes = {name: shape for name, shape in _shapes(error).items() if shape}
    values = _values(error)
    back = _restore_values(replace(raised, shapes=shapes), type(error))

    restorable: dict[str, Shape] = {}
    for name, shape in shapes.items():
        # Skip an attribute that is missing, cannot be compared, or has too large a shape.
        with suppress(Exception):
            if shape_of(back[name]) == shape and back[name] == values[name]:
                restorable = _plain(restorable | {name: shape})
    return replace(raised, shapes=restorable)


def lost_in(error: Exception, raised: Raised, original: BaseException | None) -> list[str]:
    """Name the public attributes that a recreated error lacks, or has with another type."""
    expected = raised.shapes if original is None else _shapes(original)
    actual = _shapes(error)
    lost = [name for name, shape in expected.items() if actual.get(name) != shape]
    if len(lost) > 1 and "args" in lost:  # `args` usually repeats the attributes
        lost.remove("args")
    return [name for name in lost if not name.startswith("_")]


def error_of(raised: Raised, final: Final) -> Exception:
    """Recreate the error. Raises LookupError if `final` does not include its type."""
    classes: dict[str, type[Exception]] = {}
    types = [*checked(final)]
    while types:
        kind = types.pop()
        name = full_name(kind)
        # A subclass can have the name of its base class: `_recreate` creates such classes.
        if name not in classes or _names(kind) == raised.types != _names(classes[name]):
            classes[name] = kind
        types += kind.__subclasses__()

    for name in raised.types:
        if name in classes:
            with suppress(Exception):  # fails for some classes, such as `ExceptionGroup`
                return _recreate(raised, classes[name])
    raise LookupError(raised.types[0])


def _recreate(raised: Raised, kind: type[Exception]) -> Exception:
    """Create an error of this type with the same text, without calling `__init__`."""
    error = _instantiate(raised, kind)
    if text_of(error) == raised.text:
        return error
    namespace = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return _instantiate(
        raised, type(kind.__name__, (kind,), {**namespace, "__str__": lambda _: raised.text})
    )


def _instantiate(raised: Raised, kind: type[Exception]) -> Exception:
    values = _restore_values(raised, kind)
    args = values.pop("args")
    error = kind.__new__(kind, *args)
    # `OSError.__new__` does not set `args`. A frozen dataclass refuses a plain assignment.
    BaseException.__setattr__(error, "args", tuple(args))

    members = _members(kind)
    for attribute, value in values.items():
        if attribute in members:
            with suppress(AttributeError, TypeError):  # the attribute refuses this value
                BaseException.__setattr__(error, attribute, value)
        else:
            vars(error)[attribute] = value
    return error


def checked(final: Any) -> tuple[type[Exception], ...]:  # noqa: ANN401 - not validated yet
    """Return the types of `final` as a tuple. Raises TypeError unless all are exception classes."""
    types: tuple[Any, ...] = final if isinstance(final, tuple) else (final,)
    if not all(isinstance(kind, type) and issubclass(kind, Exception) for kind in types):
        raise TypeError(f"final is {final!r}; it must be an exception class, or a tuple of them")
    return types


def mark_final(error: Exception) -> None:
    """Let an error end its run at once, although the function's `final` does not name it."""
    vars(first_error(error))[_MARK] = True


def is_final(error: Exception, final: Final) -> bool:
    """Whether an error that a function has raised makes further attempts useless."""
    error = first_error(error)
    return isinstance(error, final) or _MARK in vars(error)


def first_error(error: Exception) -> Exception:
    """Return the first error of a group, such as from `asyncio.TaskGroup`, or the error itself."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


def _attributes(error: BaseException) -> dict[str, Any]:
    members = {member: getattr(error, member, None) for member in _members(type(error))}
    return vars(error) | {member: value for member, value in members.items() if value is not None}


def _values(error: BaseException) -> dict[str, Any]:
    return {**_attributes(error), "args": [*error.args]}


def _shapes(error: BaseException) -> dict[str, Shape]:
    shapes = {}
    for attribute, value in _values(error).items():
        try:
            shapes[attribute] = shape_of(value)
        except RuntimeError, TypeError:  # the value may contain itself
            shapes[attribute] = "?"
    return shapes


def _restore_values(raised: Raised, kind: type[Exception]) -> dict[str, Any]:
    """The attributes and `args`. A value stays plain JSON if its type cannot be restored."""
    values = {**raised.vars, "args": raised.args}
    if raised.shapes:
        restorer = Restorer(kind)
        for name, shape in raised.shapes.items():
            with suppress(Exception):  # a user's class may raise anything
                values[name] = restorer.restore(values[name], shape)
    return values


def _names(kind: type) -> list[str]:
    return [full_name(base) for base in kind.__mro__ if issubclass(base, Exception)]


def _members(kind: type) -> set[str]:
    """Find attributes that `vars` does not list: `__slots__`, and others like `OSError.errno`."""
    names = {
        name
        for base in kind.__mro__
        for name, member in vars(base).items()
        if ismemberdescriptor(member)
    }
    return {name for name in names if not name.startswith("__")}


def text_of(error: BaseException) -> str:
    """Return the text of an error, shortened and as valid Unicode."""
    try:
        text = str(error).encode(errors="backslashreplace")
    except Exception:  # noqa: BLE001 - `__str__` may raise anything
        return ""
    if len(text) <= _VALUE_BYTES:
        return text.decode()
    return f"{text[:_VALUE_BYTES].decode(errors='ignore')}... ({len(text)} bytes, cut here)"


def _plain(value: Any) -> Any:  # noqa: ANN401 - any value
    """Convert a value to plain JSON. Raises one of `_NO_JSON` if it is too large or not JSON."""
    encoded = msgspec.json.encode(value)
    if len(encoded) > _VALUE_BYTES:
        raise ValueError(len(encoded))
    json.dumps(value, allow_nan=False, default=str)  # refuses NaN, which msgspec writes as null
    return msgspec.json.decode(encoded)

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
from ritornello.runs.lines import error_line
from ritornello.runs.records import Raised

Final = type[Exception] | tuple[type[Exception], ...]

_VALUE_BYTES = 65_536  # limit for an attribute: some are large, such as `JSONDecodeError.doc`
RECORD_BYTES = 900_000  # leaves room for other fields: a record can have up to 1 MiB
_MARK = "_ritornello_final"
_NO_JSON = (msgspec.MsgspecError, TypeError, ValueError, RecursionError)


def raised_of(error: Exception) -> Raised:
    """Record an error of a step, without attributes that are too large or not JSON."""
    text = _text(error)
    args, kept = [text], dict[str, Any]()
    with suppress(*_NO_JSON):
        args = _plain([*error.args])
    size = len(msgspec.json.encode((text, args)))
    for name, one in _attributes(error).items():
        with suppress(*_NO_JSON):
            plain = _plain({name: one})
            size += len(msgspec.json.encode(plain))
            if size <= RECORD_BYTES:
                kept |= plain
    return Raised(_names(type(error)), text, args, kept)


def with_shapes(raised: Raised, error: Exception) -> Raised:
    """Add the types of those attributes that are the same when they are read back."""
    shapes = {name: one for name, one in _shapes(error).items() if one}
    values = _values(error)
    back = _restored(replace(raised, shapes=shapes), type(error))
    kept: dict[str, Shape] = {}
    for name, shape in shapes.items():
        with suppress(Exception):  # it is missing, cannot be compared, or has too large a shape
            if shape_of(back[name]) == shape and back[name] == values[name]:
                kept = _plain(kept | {name: shape})
    return replace(raised, shapes=kept)


def lost_in(error: Exception, raised: Raised, original: BaseException | None) -> list[str]:
    """Name the public attributes that a recreated error lacks, or has with another type."""
    expected = raised.shapes if original is None else _shapes(original)
    found = _shapes(error)
    lost = [name for name, one in expected.items() if found.get(name) != one]
    if len(lost) > 1 and "args" in lost:  # they usually repeat the attributes
        lost.remove("args")
    return [name for name in lost if not name.startswith("_")]


def error_of(raised: Raised, final: Final) -> Exception:
    """Recreate the error. Raises LookupError if `final` does not include its type."""
    known: dict[str, type[Exception]] = {}
    types = [*checked(final)]
    while types:
        found = types.pop()
        name = full_name(found)
        # A subclass can have the name of its base class, as those that `_made` creates.
        if name not in known or _names(found) == raised.types != _names(known[name]):
            known[name] = found
        types += found.__subclasses__()
    for name in raised.types:
        if name in known:
            with suppress(Exception):  # fails for some classes, such as `ExceptionGroup`
                return _made(raised, known[name])
    raise LookupError(raised.types[0])


def _made(raised: Raised, kind: type[Exception]) -> Exception:
    """Create an error of this type with the same text, without calling `__init__`."""
    error = _filled(raised, kind)
    if _text(error) == raised.text:
        return error
    own = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return _filled(raised, type(kind.__name__, (kind,), {**own, "__str__": lambda _: raised.text}))


def _filled(raised: Raised, kind: type[Exception]) -> Exception:
    values = _restored(raised, kind)
    args = values.pop("args")
    error = kind.__new__(kind, *args)
    # `OSError.__new__` does not set `args`. A frozen dataclass refuses a plain assignment.
    BaseException.__setattr__(error, "args", tuple(args))
    members = _members(kind)
    for name, one in values.items():
        if name in members:
            with suppress(AttributeError, TypeError):  # the attribute refuses this value
                BaseException.__setattr__(error, name, one)
        else:
            vars(error)[name] = one
    return error


def checked(final: Any) -> tuple[type[Exception], ...]:  # noqa: ANN401 - to be checked
    """Return the types of `final` as a tuple. Raises TypeError unless all are exception classes."""
    types: tuple[Any, ...] = final if isinstance(final, tuple) else (final,)
    if not all(isinstance(one, type) and issubclass(one, Exception) for one in types):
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


def summary_of(error: Exception) -> str:
    """Describe an error in one line: its type, and the first line of its text."""
    error = first_error(error)
    return error_line(type(error).__qualname__, _text(error))


def _attributes(error: BaseException) -> dict[str, Any]:
    members = {name: getattr(error, name, None) for name in _members(type(error))}
    return vars(error) | {name: one for name, one in members.items() if one is not None}


def _values(error: BaseException) -> dict[str, Any]:
    return {**_attributes(error), "args": [*error.args]}


def _shapes(error: BaseException) -> dict[str, Shape]:
    found = {}
    for name, one in _values(error).items():
        try:
            found[name] = shape_of(one)
        except (RuntimeError, TypeError):  # for example, it contains itself
            found[name] = "?"
    return found


def _restored(raised: Raised, kind: type[Exception]) -> dict[str, Any]:
    """The attributes and `args`. A value stays plain JSON if its type cannot be restored."""
    values = {**raised.vars, "args": raised.args}
    if raised.shapes:
        restorer = Restorer(kind)
        for name, shape in raised.shapes.items():
            with suppress(Exception):  # of any class
                values[name] = restorer.restore(values[name], shape)
    return values


def _names(kind: type) -> list[str]:
    return [full_name(one) for one in kind.__mro__ if issubclass(one, Exception)]


def _members(kind: type) -> set[str]:
    """Find attributes that `vars` does not list: `__slots__`, and others like `OSError.errno`."""
    found = {
        name for one in kind.__mro__ for name, it in vars(one).items() if ismemberdescriptor(it)
    }
    return {name for name in found if not name.startswith("__")}


def _text(error: Exception) -> str:
    """Return the text of an error, shortened and as valid Unicode."""
    try:
        found = str(error).encode(errors="backslashreplace")
    except Exception:  # noqa: BLE001 - of any error
        return ""
    if len(found) <= _VALUE_BYTES:
        return found.decode()
    return f"{found[:_VALUE_BYTES].decode(errors='ignore')}... ({len(found)} bytes, cut here)"


def _plain(value: Any) -> Any:  # noqa: ANN401 - any value
    """Convert a value to plain JSON. Raises one of `_NO_JSON` if it is too large or not JSON."""
    found = msgspec.json.encode(value)
    if len(found) > _VALUE_BYTES:
        raise ValueError(len(found))
    json.dumps(value, allow_nan=False, default=str)  # refuses NaN, which msgspec writes as null
    return msgspec.json.decode(found)

"""Writes values as JSON, and reads them back by type.

msgspec cannot read unions of several classes, some enums and literals, and types with such a field.
Each of these is replaced with a stand-in: a class whose `read` creates the value from plain data.
"""

import dataclasses
from collections.abc import Callable, Iterable
from enum import Enum
from functools import lru_cache, partial, reduce
from operator import or_
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NotRequired,
    TypedDict,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import msgspec

T = TypeVar("T")

_typed_dict: Any = TypedDict  # typed as `Any`, because mypy forbids creating types at run time
_PLAIN: set[Any] = {bool, int, float, str, list, dict, Any, object}


def _to_json(value: Any) -> Any:  # noqa: ANN401 - a hook of msgspec
    is_mock = hasattr(type(value), "assert_called")  # it has every method, and records each call
    if not is_mock and hasattr(value, "model_dump"):  # Pydantic
        # `round_trip` leaves out computed fields.
        dumped = value.model_dump(mode="json", round_trip=True)
        if not hasattr(dumped, "model_dump"):  # such an object could lead to new ones for ever
            return dumped
    raise TypeError(no_data(type(value)))


write = msgspec.json.Encoder(enc_hook=_to_json).encode


def remembered(call: Callable[[Any], T]) -> Callable[[Any], T]:
    cached = lru_cache(1024)(call)

    def look_up(kind: Any) -> T:  # noqa: ANN401 - any type
        try:
            return cached(kind)
        except TypeError:  # the type is not hashable, or `call` raised the error
            return call(kind)

    return look_up


@remembered
def reader_of(kind: Any) -> msgspec.json.Decoder[Any]:  # noqa: ANN401 - any type
    """Return the decoder for a type. Raises TypeError if the type cannot be read."""
    return msgspec.json.Decoder(_readable(kind), dec_hook=_from_json)


def _from_json(kind: Any, value: Any) -> Any:  # noqa: ANN401 - a hook of msgspec
    if isinstance(kind, StandIn):
        return kind.read(value)
    if hasattr(kind, "model_validate_json"):  # Pydantic; in strict mode, dates need JSON as input
        text = msgspec.json.encode(value)
        try:
            return kind.model_validate_json(text, by_name=True)
        except TypeError:  # Pydantic before 2.11 has no `by_name`
            return kind.model_validate_json(text)
    if isinstance(value, get_origin(kind) or kind):  # such as `object`
        return value
    raise TypeError(no_data(kind))


def no_data(kind: Any) -> str:  # noqa: ANN401
    return f"values of type {getattr(kind, '__name__', kind)} cannot be stored; use a dataclass"


class StandIn(type):
    read: Callable[[Any], Any]

    def __instancecheck__(cls, _: object) -> bool:
        return True  # msgspec uses this to check the result of `read`


def _stand_in(read: Callable[..., Any], *args: Any) -> Any:  # noqa: ANN401
    return StandIn("StandIn", (), {"read": partial(read, *args)})


def _readable(kind: Any) -> Any:  # noqa: ANN401
    """Return a type that msgspec can read, with stand-ins if necessary."""
    try:
        msgspec.json.Decoder(kind)
    except TypeError:
        replacement = _with_stand_ins(kind)
        if replacement is None:
            raise
        return replacement
    return kind


def _with_stand_ins(kind: Any) -> Any:  # noqa: ANN401
    origin = get_origin(kind)
    args = get_args(kind)
    if origin is Annotated:
        return Annotated[(_readable(args[0]), *args[1:])]
    if origin in {Union, UnionType}:
        kinds = [arg for arg in args if arg is not NoneType]
        if len(kinds) < len(args):
            return _readable(reduce(or_, kinds)) | None
        # Try plain data first. Otherwise, a text that looks like a date would become a date.
        kinds.sort(key=lambda option: getattr(option, "__origin__", option) not in _PLAIN)
        return _stand_in(_read_one_of, kinds)
    if origin is Literal:
        return _stand_in(read_member, args)
    if origin is not None:
        return origin[tuple(arg if arg is ... else _readable(arg) for arg in args)]
    if isinstance(kind, type) and issubclass(kind, Enum):
        return _stand_in(read_member, kind)
    if is_typeddict(kind) or hasattr(kind, "_fields") or fields_of(kind):
        return _stand_in(_read_object, kind)
    return None


def _read_one_of(kinds: Iterable[Any], value: Any) -> Any:  # noqa: ANN401
    """Read a value as the first of these types that reproduces its JSON.

    If no type does, use the type that keeps most of the value's fields.
    """
    text = msgspec.json.encode(value)
    candidates: list[tuple[int, Any]] = []
    for kind in kinds:
        try:
            decoded = reader_of(kind).decode(text)
        except Exception:  # noqa: BLE001, S112 - a user's class may raise anything
            continue

        again = write(decoded)
        if again == text:
            return decoded
        plain = msgspec.json.decode(again)
        both = isinstance(value, dict) and isinstance(plain, dict)
        candidates.append((len(value.keys() & plain.keys()) if both else 0, decoded))

    if not candidates:
        names = ", ".join(getattr(kind, "__name__", str(kind)) for kind in kinds)
        raise ValueError(f"Expected one of {names}")
    return max(candidates, key=lambda candidate: candidate[0])[1]


def read_member(members: Iterable[Any], value: Any) -> Any:  # noqa: ANN401
    text = msgspec.json.encode(value)
    for member in members:
        if write(member) == text:
            return member
    raise ValueError(f"Invalid value {text.decode()}")


def _read_object(kind: Any, value: Any) -> Any:  # noqa: ANN401
    """Create an object from its fields. Fields without `init` are set afterwards."""
    if isinstance(value, list):  # a named tuple
        value = dict(zip(kind._fields, value, strict=False))
    values = _fields_reader_of(kind).decode(msgspec.json.encode(value))
    if is_typeddict(kind):
        return values

    fields = fields_of(kind)
    later = {
        field.name: values.pop(field.name)
        for field in fields
        if not field.init and field.name in values
    }
    names = {field.name: getattr(field, "alias", field.name) for field in fields}
    instance = kind(**{names.get(name, name): part for name, part in values.items()})
    for name, part in later.items():
        object.__setattr__(instance, name, part)  # works for frozen classes, too
    return instance


@remembered
def _fields_reader_of(kind: Any) -> msgspec.json.Decoder[dict[str, Any]]:  # noqa: ANN401
    """Return the decoder for an object's fields. Created late, because types can be recursive."""
    hints = {name: _readable(hint) for name, hint in get_type_hints(kind).items()}
    optional = getattr(kind, "__optional_keys__", hints)
    hints = {name: NotRequired[hint] if name in optional else hint for name, hint in hints.items()}
    return msgspec.json.Decoder(_typed_dict("Fields", hints), dec_hook=_from_json)


def fields_of(kind: Any) -> Any:  # noqa: ANN401
    """Return the fields of a dataclass or attrs class. Empty for other types."""
    return getattr(kind, "__attrs_attrs__", None) or (
        dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    )

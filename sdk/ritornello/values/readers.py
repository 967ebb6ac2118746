"""Reads JSON by type, with one call of the type's own library: Pydantic, or else msgspec.

msgspec reads no union of several dataclasses, and would not validate one of Pydantic's dataclasses.
A type with such a part is split: msgspec leaves that part as raw JSON, for the part's own reader.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from itertools import repeat
from types import NoneType
from typing import (
    Annotated,
    Any,
    Literal,
    Never,
    NoReturn,
    NotRequired,
    Protocol,
    Self,
    TypedDict,
)

import msgspec
import msgspec.inspect
from msgspec import Raw, ValidationError

from ritornello.values.kinds import (
    Field,
    Kind,
    arguments_of,
    class_of,
    extra_items_of,
    fields_in,
    fields_of,
    has_fields,
    is_model,
    is_named_tuple,
    is_pydantic_class,
    is_subclass,
    is_typed_dict,
    is_union,
    members_of,
    name_of_kind,
    open_variables_of,
    parts_of,
    remembered,
    resolved,
)
from ritornello.values.unions import best_shapes, forms_of, lookalikes_among, shape_of
from ritornello.values.writers import no_data, write

Json = bytes | Raw

_PYDANTIC_MIN = (2, 11)  # older versions ignore the name of a field that has an alias
_PLAIN = (NoneType, bool, int, float, str, list, dict, Any, object)
_EXAMPLES: tuple[Any, ...] = (None, True, 1.5, "", [], {})  # a value of each JSON type

_typed_dict: Any = TypedDict  # typed as `Any`, because mypy forbids creating types at run time
_check_syntax = msgspec.json.Decoder(Raw).decode
_split_object = msgspec.json.Decoder(dict[str, Raw]).decode


class Reader(Protocol):
    def decode(self, data: Json, /) -> Any:  # noqa: ANN401 - any value
        """Raises `msgspec.DecodeError` for invalid data."""


@remembered
def reader_of(kind: Kind) -> Reader:
    """Return the reader for a type. Raises TypeError if the type cannot be read."""
    kind = resolved(kind)
    if _is_for_pydantic(kind):
        return _Pydantic(kind)
    if _is_for_msgspec(kind):
        return _decoder(kind)

    # Neither library can read the whole type, so split it, and choose a reader for each part.
    if is_union(kind):
        return _Union(kind)
    if class_of(kind) is Literal or is_subclass(kind, Enum):
        return _Choice(arguments_of(kind) or class_of(kind))
    if is_subclass(kind, msgspec.Struct):
        decoder = _decoder(kind)  # only msgspec knows all options of its classes
        if any(map(_is_pydantic_dataclass, parts_of(kind, stops_at=is_model))):
            raise TypeError("a Struct cannot validate a Pydantic dataclass; use a BaseModel")
        return decoder

    if has_fields(kind) and not is_named_tuple(kind):
        return _Object(kind)
    if is_subclass(kind, Mapping):
        return _Dict(kind)
    if is_subclass(kind, Iterable):
        return _Array(kind)
    return _decoder(kind)


@remembered
def fault_of(kind: Kind) -> str | None:
    """Explain why no value of a type can be read back. None if some values can be read back."""
    if kind is NoReturn or kind is Never:  # the function never returns a value
        return None
    try:
        if form := unsupported_in(kind):
            return form
        for part in parts_of(kind, stops_at=_is_read_whole):
            reader_of(part)
        for model in filter(is_model, parts_of(kind, stops_at=is_model)):
            reader_of(model)
        return _unstorable_in(resolved(kind), [])
    except Exception as error:  # noqa: BLE001 - a user's class may raise anything
        return str(error)


@remembered
def unsupported_in(kind: Kind) -> str | None:
    """Describe a form that msgspec would ignore or fail on, and the way out. Raises NameError.

    `reader_of` does not ask, because open runs must replay the values that they have recorded.
    """
    for part in parts_of(kind, stops_at=_is_for_pydantic):
        if not _is_for_pydantic(part) and (form := _unsupported_form_of(part)):
            return form
    return None


def _unsupported_form_of(kind: Kind) -> str | None:
    name = name_of_kind(kind)
    if kind is Self:
        return "`Self` is unknown here: name the class"
    inners = () if has_fields(kind) else arguments_of(kind)  # a class may contain itself
    if any(kind in parts_of(inner, stops_at=has_fields) for inner in inners):
        return f"the recursive alias in {name} needs a Pydantic model around it. Or use Any"
    if extra_items_of(kind):
        return (
            f"`closed` and `extra_items` of {name} need a Pydantic model around it. Or remove "
            "them, and declare each key"
        )
    for variable in open_variables_of(kind):
        if resolved(variable.__default__) != resolved(variable):
            default = name_of_kind(variable.__default__)
            return f"{name} relies on the default of {variable}: write the argument [{default}]"
    return None


def _unstorable_in(kind: Kind, seen: list[Kind]) -> str | None:
    """Find a class that no JSON value has, in the type or its required fields."""
    if kind in seen or not isinstance(class_of(kind), type) or _is_for_pydantic(kind):
        return None
    seen.append(kind)
    if has_fields(kind):
        required = (field.kind for field in fields_in(kind).values() if field.is_required)
        return next(filter(None, (_unstorable_in(part, seen) for part in required)), None)
    with suppress(TypeError):  # the type is split, or has no instances
        info = msgspec.inspect.type_info(kind)
        is_custom = isinstance(info, msgspec.inspect.CustomType)
        if is_custom and not any(isinstance(example, class_of(kind)) for example in _EXAMPLES):
            return no_data(class_of(kind))
    return None


def _is_pydantic_dataclass(kind: Kind) -> bool:
    return is_pydantic_class(kind) and not is_model(class_of(kind))


def has_pydantic_marks(kind: Kind) -> bool:
    modules = (type(mark).__module__ for mark in getattr(kind, "__metadata__", ()))
    return any(module.startswith(("pydantic", "annotated_types")) for module in modules)


def _is_for_pydantic(kind: Kind) -> bool:
    if is_model(class_of(kind)):
        return True
    if not (is_pydantic_class(kind) or has_pydantic_marks(kind)):
        return False
    # Outside of models, msgspec has written the value. Pydantic would take its Base64 for the bytes
    # themselves, and does not know the classes of msgspec and attrs.
    return not any(map(_needs_msgspec, parts_of(kind, stops_at=is_model)))


def _needs_msgspec(kind: Kind) -> bool:
    is_attrs = hasattr(class_of(kind), "__attrs_attrs__")
    return is_attrs or is_subclass(kind, bytes | bytearray | msgspec.Struct)


def _is_for_msgspec(kind: Kind) -> bool:
    try:
        msgspec.json.Decoder(kind)
    except TypeError:
        return False
    except RecursionError as error:
        raise TypeError(unsupported_in(kind) or error) from None
    return not any(
        _is_pydantic_dataclass(part) or (has_pydantic_marks(part) and _is_for_pydantic(part))
        for part in parts_of(kind, stops_at=is_model)
    )


def _is_read_whole(kind: Kind) -> bool:
    return _is_for_pydantic(kind) or _is_for_msgspec(kind)


def _decoder(kind: Kind) -> Reader:
    return msgspec.json.Decoder(kind, dec_hook=_from_json)


def _from_json(kind: Kind, value: Any) -> Any:  # noqa: ANN401 - a hook of msgspec
    if is_model(kind):  # in strict mode, dates need JSON as input
        return kind.model_validate_json(write(value), by_name=True)
    if isinstance(value, class_of(kind)):  # such as `object`
        return value
    raise TypeError(no_data(kind))


def _adapter_of(kind: Kind) -> Any:  # noqa: ANN401 - Pydantic's `TypeAdapter`
    import pydantic  # noqa: PLC0415 - it is optional

    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < _PYDANTIC_MIN:
        raise TypeError(f"Pydantic {pydantic.VERSION} is too old: install 2.11 or later")
    return pydantic.TypeAdapter(kind)


def _call_validator(create: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401
    """Call a user's class. As in msgspec, two kinds of errors mean that the data is invalid."""
    try:
        return create(*args, **kwargs)
    except (ValueError, TypeError) as error:
        raise ValidationError(str(error)) from error


def _read_part(reader: Reader, data: Json, step: str) -> Any:  # noqa: ANN401 - any value
    try:
        return reader.decode(data)
    except ValidationError as error:
        raise ValidationError(f"{error} - at `${step}`") from error


def _with_marks(outer: Kind, kind: Kind) -> Kind:
    """Give a container the constraints of `kind`, such as its length."""
    marks = getattr(kind, "__metadata__", ())
    return Annotated[(outer, *marks)] if marks else outer


class _Pydantic:
    def __init__(self, kind: Kind) -> None:
        adapter = _adapter_of(kind)
        self._validate = kind.model_validate_json if is_model(kind) else adapter.validate_json

    def decode(self, data: Json) -> Any:  # noqa: ANN401 - any value
        _check_syntax(data)  # Pydantic would accept NaN
        return _call_validator(self._validate, bytes(data), by_name=True)


class _Choice:
    """An enum or `Literal` whose values msgspec does not support, such as floats."""

    def __init__(self, members: Iterable[Any]) -> None:
        self._members = members

    def decode(self, data: Json) -> Any:  # noqa: ANN401 - any value
        return _call_validator(read_member, self._members, msgspec.json.decode(data))


def read_member(members: Iterable[Any], value: Any) -> Any:  # noqa: ANN401
    text = write(value)
    for member in members:
        if write(member) == text:
            return member
    raise ValueError(f"Invalid value {text.decode()}")


class _Union:
    """Chooses a member by the JSON's type, tags and keys, and reads only that member."""

    def __init__(self, kind: Kind) -> None:
        # Plain data comes first. Otherwise, a text that looks like a date would become a date.
        self._members = sorted(members_of(kind), key=lambda member: class_of(member) not in _PLAIN)
        self._arrays = [member for member in self._members if "array" in forms_of(member)]
        objects = [member for member in self._members if "object" in forms_of(member)]
        self._shapes = [*map(shape_of, objects)]
        self._tag_keys = sorted({key for shape in self._shapes for key in shape.tags})
        self._is_distinct = lookalikes_among(objects) is None

    def decode(self, data: Json) -> Any:  # noqa: ANN401 - any value
        match memoryview(_check_syntax(data))[:1].tobytes():
            case b"{":
                members = self._members_for(_split_object(data))
            case b"[":
                members = self._arrays
            case _:
                members = self._members
        if len(members) == 1:
            return reader_of(members[0]).decode(data)
        return self._read_first(members, data)

    def _members_for(self, fields: dict[str, Raw]) -> list[Kind]:
        # Writing a tag again removes the differences between producers, such as escapes.
        tags = {
            key: write(msgspec.json.decode(fields[key])) for key in self._tag_keys if key in fields
        }
        shapes = [shape for shape in self._shapes if shape.allows(tags)]
        if not shapes and tags:
            raise ValidationError(f"Invalid value - at `$.{next(iter(tags))}`")
        if not self._is_distinct:
            # Journals have results of such unions. Each was checked to read back by this rule.
            shapes.sort(key=lambda shape: -len(shape.keys & fields.keys()))
            return [shape.kind for shape in shapes]

        if len(shapes) > 1:  # there is no tag, as in data from before the classes had one
            shapes = best_shapes(shapes, fields)
        if len(shapes) == 1:
            return [shapes[0].kind]
        if self._tag_keys and not tags:
            raise ValidationError(f"Object missing required field `{self._tag_keys[0]}`")
        return []

    def _read_first(self, members: Sequence[Kind], data: Json) -> Any:  # noqa: ANN401 - any value
        """Read the first member that reproduces the JSON, or else the first that accepts it."""
        values = []
        for member in members:
            with suppress(ValidationError):
                values.append(reader_of(member).decode(data))
                if write(values[-1]) == bytes(data):
                    return values[-1]
        if not values:
            names = ", ".join(map(name_of_kind, self._members))
            raise ValidationError(f"Expected one of {names}")
        return values[0]


class _Object:
    """A class with a field that needs a reader of its own."""

    def __init__(self, kind: Kind) -> None:
        self._class = class_of(kind)
        self._split: dict[str, Field] = {}
        hints: dict[str, Kind] = {}
        for name, field in fields_in(kind).items():
            if _is_for_msgspec(field.kind):
                hints[name] = field.kind if field.is_required else NotRequired[field.kind]
            else:
                hints[name] = NotRequired[Raw]  # msgspec cannot read a required `Raw` here
                self._split[name] = field
        self._outer = _decoder(_typed_dict("Fields", hints))

        self._create: Callable[[dict[str, Any]], Any] = self._construct
        if is_typed_dict(kind):
            self._create = dict
        elif is_pydantic_class(kind):
            self._create = partial(_adapter_of(kind).validate_python, by_name=True)
        self._parameters = {
            field.name: getattr(field, "alias", field.name)
            for field in fields_of(self._class)
            if field.init
        }

    @cached_property
    def _readers(self) -> dict[str, Reader]:  # found late, because a type may contain itself
        return {name: reader_of(field.kind) for name, field in self._split.items()}

    def decode(self, data: Json) -> Any:  # noqa: ANN401 - any value
        values = self._outer.decode(data)
        for name, reader in self._readers.items():
            if name in values:
                values[name] = _read_part(reader, values[name], f".{name}")
            elif self._split[name].is_required:
                raise ValidationError(f"Object missing required field `{name}`")
        return _call_validator(self._create, values)

    def _construct(self, values: dict[str, Any]) -> object:
        parameters = self._parameters
        instance = self._class(
            **{parameters[name]: value for name, value in values.items() if name in parameters}
        )
        for name in values.keys() - parameters.keys():
            object.__setattr__(instance, name, values[name])  # works for frozen classes, too
        return instance


class _Dict:
    """A dict whose keys or values need a reader of their own."""

    def __init__(self, kind: Kind) -> None:
        key, self._value = arguments_of(kind)
        self._key = None if _is_for_msgspec(key) else reader_of(key)
        self._create: Any = frozendict if class_of(kind) is frozendict else dict
        outer: Any = dict
        self._outer = _decoder(_with_marks(outer[str if self._key else key, Raw], kind))

    def decode(self, data: Json) -> Any:  # noqa: ANN401 - any value
        reader = reader_of(self._value)
        parts = self._outer.decode(data)
        keys = parts if self._key is None else map(self._read_key, repeat(self._key), parts)
        values = (_read_part(reader, part, "[...]") for part in parts.values())
        return self._create(zip(keys, values, strict=True))

    @staticmethod
    def _read_key(reader: Reader, key: str) -> object:
        with suppress(ValidationError):
            return reader.decode(write(key))
        return _call_validator(reader.decode, key.encode())  # JSON writes a number as text


class _Array:
    """A list, set or tuple whose elements need a reader of their own."""

    def __init__(self, kind: Kind) -> None:
        owner = class_of(kind)
        self._kinds = [argument for argument in arguments_of(kind) if argument is not ...]
        self._is_fixed = is_subclass(kind, tuple) and ... not in arguments_of(kind)
        outer: Any = list[Raw]
        self._create: Callable[[list[Any]], Any] = list

        if is_named_tuple(kind):
            self._kinds = [field.kind for field in fields_in(kind).values()]
            self._create = lambda values: owner(*values)
            outer = Annotated[outer, msgspec.Meta(max_length=len(self._kinds))]
        elif owner is tuple:
            self._create = tuple
            outer = owner[(Raw,) * len(self._kinds)] if self._is_fixed else outer
        elif issubclass(owner, AbstractSet):
            self._create = frozenset if owner is frozenset else set
        elif not issubclass(list, owner):
            raise TypeError(no_data(owner))
        self._outer = _decoder(_with_marks(outer, kind))

    @cached_property
    def _readers(self) -> list[Reader]:  # found late, because a type may contain itself
        return [*map(reader_of, self._kinds)]

    def decode(self, data: Json) -> Any:  # noqa: ANN401 - any value
        readers = self._readers if self._is_fixed else repeat(self._readers[0])
        parts = enumerate(zip(readers, self._outer.decode(data), strict=False))
        values = [_read_part(reader, part, f"[{n}]") for n, (reader, part) in parts]
        return _call_validator(self._create, values)

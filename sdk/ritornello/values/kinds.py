"""Takes type annotations apart: the members of a union, and the fields of a class."""

import dataclasses
import inspect
from collections.abc import Callable, Iterator
from functools import lru_cache
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    Never,
    NewType,
    NoExtraItems,
    NotRequired,
    Required,
    Self,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

T = TypeVar("T")

Kind = Any  # a class, or any other type annotation

_origin_of: Callable[[Kind], Kind] = get_origin  # mypy would choose a wrong overload


class Field(NamedTuple):
    name: str
    kind: Kind
    is_required: bool
    keys: tuple[str, ...]  # the keys in JSON from which it is read


def remembered(call: Callable[[Kind], T]) -> Callable[[Kind], T]:
    """Decorator: cache a function's result for each type."""
    cached = lru_cache(1024)(call)

    def look_up(kind: Kind) -> T:
        try:
            return cached(kind)
        except TypeError:  # the type is not hashable, or `call` raised the error
            return call(kind)

    return look_up


def class_of(kind: Kind) -> Kind:
    """The class without its type arguments and metadata."""
    if type(kind) is type:  # the usual case, and `get_origin` is slow
        return kind
    if _origin_of(kind) is Annotated:
        kind = kind.__origin__
    return _origin_of(kind) or kind


def is_subclass(kind: Kind, base: type | UnionType) -> bool:
    return isinstance(class_of(kind), type) and issubclass(class_of(kind), base)


def is_model(kind: Kind) -> bool:
    return isinstance(kind, type) and hasattr(kind, "model_validate_json")


def is_pydantic_class(kind: Kind) -> bool:
    """Whether this is a model, or one of Pydantic's dataclasses."""
    return is_model(kind) or "__pydantic_validator__" in getattr(class_of(kind), "__dict__", ())


@remembered
def is_typed_dict(kind: Kind) -> bool:
    return hasattr(class_of(kind), "__required_keys__")  # also one of `typing_extensions`


def is_named_tuple(kind: Kind) -> bool:
    return is_subclass(kind, tuple) and hasattr(class_of(kind), "_fields")


@remembered
def has_fields(kind: Kind) -> bool:
    marks = ("__dataclass_fields__", "__attrs_attrs__", "__struct_fields__", "__pydantic_fields__")
    is_marked = any(hasattr(class_of(kind), mark) for mark in marks)
    return is_marked or is_typed_dict(kind) or is_named_tuple(kind)


def resolved(kind: Kind) -> Kind:
    """The type behind aliases and qualifiers."""
    origin = _origin_of(kind)
    if origin is Annotated:
        inner = resolved(kind.__origin__)
        return kind if inner is kind.__origin__ else Annotated[(inner, *kind.__metadata__)]
    if origin in (Required, NotRequired, Final) or getattr(origin, "_name", "") == "ReadOnly":
        return resolved(get_args(kind)[0])

    if type(origin or kind).__name__ == "TypeAliasType":  # from a `type` statement
        if (kind.__module__, kind.__name__) == ("pydantic.types", "JsonValue"):
            return Any  # it means the same, and only Pydantic can evaluate its definition
        variables = (origin or kind).__type_params__
        return resolved(_substitute(kind.__value__, variables, get_args(kind)))
    if isinstance(kind, NewType):
        return resolved(kind.__supertype__)
    if isinstance(kind, TypeVar):
        return resolved(kind.__bound__ or Any)
    return NoneType if kind is None else kind


def _substitute(hint: Kind, variables: tuple[Kind, ...], arguments: tuple[Kind, ...]) -> Kind:
    """Replace the type variables in a hint."""
    replacements = dict(zip(variables, arguments, strict=False))
    if isinstance(hint, TypeVar):
        return replacements.get(hint, hint)
    if replacements and _origin_of(hint) and getattr(hint, "__parameters__", ()):
        return hint[tuple(replacements.get(variable, variable) for variable in hint.__parameters__)]
    return hint


def with_self(hint: Kind, owner: Kind) -> Kind:
    """Replace `Self` in a hint."""
    if hint is Self:
        return owner
    arguments = tuple(with_self(argument, owner) for argument in get_args(hint))
    return hint if arguments == get_args(hint) else _origin_of(hint)[arguments]


def is_union(kind: Kind) -> bool:
    return class_of(kind) in (Union, UnionType)


def arguments_of(kind: Kind) -> tuple[Kind, ...]:
    """The type arguments, without metadata."""
    return get_args(kind.__origin__ if _origin_of(kind) is Annotated else kind)


@remembered
def members_of(kind: Kind) -> tuple[Kind, ...]:
    """The members of a union, also of nested ones. Any other type is its own only member."""
    kind = resolved(kind)
    if not is_union(kind):
        return (kind,)
    members: list[Kind] = []
    for argument in arguments_of(kind):
        members += (member for member in members_of(argument) if member not in members)
    return tuple(members)


@remembered
def fields_in(kind: Kind) -> dict[str, Field]:
    """The fields of a class, by name. Empty for other types. Raises NameError."""
    owner = class_of(kind)
    fields: list[Field] = []
    if is_model(owner) and not has_fields(owner):  # `BaseModel` itself
        return {}
    if is_model(owner):
        owner.model_rebuild(raise_errors=False)  # its fields may name classes from further down

    if is_pydantic_class(owner):
        fields += (_pydantic_field(*named) for named in owner.__pydantic_fields__.items())
    elif has_fields(owner):
        hints = _hints_of(kind)
        for name, key, is_required in _declared_by(owner, hints):
            hint = with_self(resolved(hints.get(name, Any)), kind)
            fields.append(Field(name, hint, is_required, (key,)))
    return {field.name: field for field in fields}


def _pydantic_field(name: str, info: Any) -> Field:  # noqa: ANN401 - Pydantic's `FieldInfo`
    aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
    keys = [getattr(alias, "path", [alias])[0] for alias in aliases if alias is not None]
    marks = [info, *info.metadata] if info.discriminator else info.metadata
    kind = Annotated[(info.annotation, *marks)] if marks else info.annotation
    return Field(name, resolved(kind), info.is_required(), (name, *keys))


def _hints_of(kind: Kind) -> dict[str, Kind]:
    owner = class_of(kind)
    try:
        hints = get_type_hints(owner, include_extras=True)
    except (AttributeError, ImportError) as error:  # such as a lazy import, in a cycle
        raise NameError(str(error)) from error
    for base in vars(owner).get("__orig_bases__", ()):
        if has_fields(base):
            inherited = _hints_of(base)
            for name in inherited.keys() - inspect.get_annotations(owner).keys():
                hints[name] = inherited[name]
    variables = getattr(owner, "__parameters__", ())
    return {name: _substitute(hint, variables, arguments_of(kind)) for name, hint in hints.items()}


def _declared_by(owner: Kind, hints: dict[str, Kind]) -> Iterator[tuple[str, str, bool]]:
    """Yield each field's name, its key in JSON, and whether it is required."""
    if issubclass(owner, msgspec.Struct):
        for info in msgspec.structs.fields(owner):
            yield info.name, info.encode_name, info.required
    elif is_typed_dict(owner):
        for name, hint in hints.items():
            # `__required_keys__` misses the qualifiers in annotations that are strings.
            is_required = name in owner.__required_keys__ or class_of(hint) is Required
            yield name, name, is_required and class_of(hint) is not NotRequired
    elif is_named_tuple(owner):
        for name in owner._fields:
            yield name, name, name not in owner._field_defaults
    else:
        for field in fields_of(owner):
            # Both libraries mark a missing default with a constant of their own.
            has_default = field.default is not dataclasses.MISSING and (
                type(field.default).__name__ != "_Nothing"
            )
            has_factory = callable(getattr(field, "default_factory", None))
            yield field.name, field.name, field.init and not (has_default or has_factory)


def fields_of(kind: Kind) -> Any:  # noqa: ANN401 - their own descriptions
    """Return the fields of a dataclass or attrs class. Empty for other types."""
    return getattr(kind, "__attrs_attrs__", None) or (
        dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    )


def open_variables_of(kind: Kind) -> list[Kind]:
    """The type variables that a type leaves to their defaults."""
    # A class without arguments has its variables in its bases, such as `Generic[T]`.
    generics = [kind] if arguments_of(kind) else getattr(class_of(kind), "__orig_bases__", ())
    variables = (variable for base in generics for variable in getattr(base, "__parameters__", ()))
    return [variable for variable in variables if variable.has_default()]


def extra_items_of(kind: Kind) -> list[Kind]:
    """The types that a `TypedDict` and its bases declare for other keys. `Never` if closed."""
    if not is_typed_dict(kind):
        return []
    owner = class_of(kind)
    own = getattr(owner, "__extra_items__", NoExtraItems)
    if own is not NoExtraItems:
        return [own]
    if getattr(owner, "__closed__", False):
        return [Never]
    return [
        extra for base in getattr(owner, "__orig_bases__", ()) for extra in extra_items_of(base)
    ]


def parts_of(kind: Kind, stops_at: Callable[[Kind], bool] | None = None) -> Iterator[Kind]:
    """Yield a type and each type within it once, except those within a part that it `stops_at`."""
    parts = [resolved(kind)]  # the loop extends it; no set, because types need not be hashable
    for part in parts:
        yield part
        if class_of(part) in (Literal, type) or (stops_at is not None and stops_at(part)):
            continue
        fields = [field.kind for field in fields_in(part).values()]
        defaults = [variable.__default__ for variable in open_variables_of(part)]
        inners = [*(fields or arguments_of(part)), *defaults, *extra_items_of(part)]
        for inner in map(resolved, inners):
            if inner is not ... and inner not in parts:
                parts.append(inner)


def name_of_kind(kind: Kind) -> str:
    return kind.__name__ if isinstance(kind, type) else str(kind).replace("typing.", "")

"""Refuses classes whose JSON can be confused.

A chunk has no class name, so `saved(Mailed)` would find `Charged(id=7)`, and skip the mail.
"""

import inspect
import threading
from collections.abc import Iterator
from types import UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, is_typeddict

import msgspec

from ritornello.values.faults import field_types_of
from ritornello.values.readers import fields_of, write

_lock = threading.Lock()


class _Shape(NamedTuple):
    """What decides whether a class accepts the JSON of another."""

    name: str
    keys: set[str]
    required: set[str]
    tags: dict[str, set[bytes]]  # the possible values of each `Literal` field, as JSON

    def accepts(self, other: "_Shape") -> bool:
        shared_tags = self.tags.keys() & other.tags.keys()
        if any(self.tags[key].isdisjoint(other.tags[key]) for key in shared_tags):
            return False
        return self.required <= other.keys  # readers ignore unknown fields


class UsedClasses:
    """The classes that were saved or sought in the sessions of a theme."""

    def __init__(self) -> None:
        # By module and name, because a class that a handler defines is new in each call.
        self._shapes: dict[tuple[str, str], _Shape | None] = {}

    def add(self, kind: Any) -> None:  # noqa: ANN401 - any type
        """Add a class, or those of a union. Raises TypeError if one resembles an earlier class."""
        for member in _classes_in(kind):
            full_name = member.__module__, member.__qualname__
            if full_name not in self._shapes:
                shape = _shape_of(member)
                with _lock:
                    if shape is not None and full_name not in self._shapes:
                        self._refuse_lookalike(shape)
                    self._shapes[full_name] = shape

    def advice(self, kind: Any) -> str:  # noqa: ANN401 - any type
        """What to write if `saved(kind)` has met a chunk of another class."""
        wanted = [member.__name__ for member in _classes_in(kind) if _shape_of(member)]
        if not wanted:
            return ""
        names = [shape.name for shape in tuple(self._shapes.values()) if shape]
        if len(names) == len(wanted):
            names.append("OtherClass")
        return (
            ". `saved` reads every chunk. If the session has several classes, name all of them in "
            f"each call: [step for step in session.saved({' | '.join(names)}) "
            f"if isinstance(step, {' | '.join(wanted)})]. If a class has a new field, give it a "
            "default"
        )

    def _refuse_lookalike(self, new: _Shape) -> None:
        for old in filter(None, self._shapes.values()):
            if old.accepts(new) or new.accepts(old):
                raise TypeError(
                    f"{old.name} and {new.name} can be confused in a session, because chunks are "
                    "JSON without class names. Give both a tag field with different values, such "
                    f'as `kind: Literal["{new.name}"] = "{new.name}"`, or append text instead'
                )


def _classes_in(kind: Any) -> Iterator[type]:  # noqa: ANN401 - any type
    origin = get_origin(kind)
    if origin is Annotated:
        yield from _classes_in(get_args(kind)[0])
    elif origin is Union or origin is UnionType:
        for member in get_args(kind):
            yield from _classes_in(member)
    elif type(kind).__name__ == "TypeAliasType":  # from a `type` statement
        yield from _classes_in(kind.__value__)
    elif isinstance(origin or kind, type):
        yield origin or kind


def _shape_of(kind: Any) -> _Shape | None:  # noqa: ANN401 - any class
    """None unless the class is stored as a JSON object with declared fields."""
    types = field_types_of(kind)
    if hasattr(kind, "model_fields") and not getattr(kind, "__pydantic_root_model__", False):
        required = {name for name, field in kind.model_fields.items() if field.is_required()}
    elif issubclass(kind, msgspec.Struct):
        required = {field.encode_name for field in msgspec.structs.fields(kind) if field.required}
        config = kind.__struct_config__
        if config.tag_field is not None:
            types[config.tag_field] = Literal[config.tag]
    elif is_typeddict(kind):
        required = set(kind.__required_keys__)
    elif hasattr(kind, "__dataclass_fields__") or hasattr(kind, "__attrs_attrs__"):
        types = {field.name: types.get(field.name) for field in fields_of(kind)}
        parameters = inspect.signature(kind).parameters.values()
        required = types.keys() & {one.name for one in parameters if one.default is one.empty}
    else:
        return None

    tags = {
        name: set(map(write, get_args(hint)))
        for name, hint in types.items()
        if get_origin(hint) is Literal
    }
    return _Shape(kind.__name__, set(types), required, tags)

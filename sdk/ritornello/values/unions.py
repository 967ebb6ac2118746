"""Tells the members of a union apart in JSON, which has no class names.

Two classes are distinct if their tags differ, or if each requires a key that the other lacks.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from enum import Enum
from itertools import combinations
from typing import Any, Literal, NamedTuple

import msgspec

from ritornello.values.kinds import (
    Kind,
    arguments_of,
    class_of,
    fields_in,
    has_fields,
    is_named_tuple,
    is_pydantic_class,
    is_subclass,
    is_typed_dict,
    is_union,
    members_of,
    name_of_kind,
    parts_of,
    remembered,
)
from ritornello.values.writers import write

Form = Literal["object", "array"]


class Shape(NamedTuple):
    """The JSON objects that a member of a union accepts."""

    kind: Kind
    keys: set[str]
    required: list[set[str]]  # each required field, with all of its spellings
    tags: dict[str, set[bytes]]  # the possible values of each `Literal` field, as JSON
    forbids_unknown: bool

    def is_complete(self, keys: Collection[str]) -> bool:
        """Whether these keys include all required fields."""
        return not any(spellings.isdisjoint(keys) for spellings in self.required)

    def allows(self, tags: Mapping[str, bytes]) -> bool:
        return all(tags[key] in values for key, values in self.tags.items() if key in tags)

    def could_take(self, other: Shape) -> bool:
        """Whether this class could accept JSON that is meant for the other."""
        shared_tags = self.tags.keys() & other.tags.keys()
        if any(self.tags[key].isdisjoint(other.tags[key]) for key in shared_tags):
            return False
        if self.forbids_unknown and not other.is_complete(self.keys):
            return False
        return not has_fields(other.kind) or self.is_complete(other.keys)


def forms_of(member: Kind) -> set[Form]:
    """Which of JSON's containers a member of a union is written as."""
    owner = class_of(member)
    if owner is Any or owner is object:
        return {"object", "array"}
    if getattr(owner, "__pydantic_root_model__", False):
        return {
            form for root in members_of(fields_in(owner)["root"].kind) for form in forms_of(root)
        }
    is_row = is_subclass(owner, msgspec.Struct) and owner.__struct_config__.array_like
    if is_row or is_named_tuple(owner):
        return {"array"}
    if has_fields(owner) or is_subclass(owner, Mapping):
        return {"object"}
    is_scalar = is_subclass(owner, str | bytes | bytearray | memoryview)
    return {"array"} if is_subclass(owner, Collection) and not is_scalar else set()


def _members_written_as(form: Form, kind: Kind) -> list[Kind]:
    return [member for member in members_of(kind) if form in forms_of(member)]


def shape_of(kind: Kind) -> Shape:
    owner = class_of(kind)
    is_root = getattr(owner, "__pydantic_root_model__", False)
    fields = [] if is_root else [*fields_in(kind).values()]
    keys = {key for field in fields for key in field.keys}
    required = [set(field.keys) for field in fields if field.is_required]
    tags = {
        key: set(map(write, arguments_of(field.kind)))
        for field in fields
        if class_of(field.kind) is Literal
        for key in field.keys
    }

    forbids_unknown = getattr(owner, "model_config", {}).get("extra") == "forbid"
    if is_subclass(owner, msgspec.Struct):
        config = owner.__struct_config__
        forbids_unknown = config.forbid_unknown_fields
        if config.tag_field is not None:
            keys.add(config.tag_field)
            tags[config.tag_field] = {write(config.tag)}
    return Shape(kind, keys, required, tags, forbids_unknown)


def lookalikes_among(members: Iterable[Kind]) -> tuple[Kind, Kind] | None:
    """The first two members whose JSON objects can be confused."""
    for first, second in combinations(map(shape_of, members), 2):
        if first.could_take(second) or second.could_take(first):
            return first.kind, second.kind
    return None


def best_shapes(shapes: list[Shape], keys: Collection[str]) -> list[Shape]:
    """The shapes that may be meant by an object with these keys."""
    complete = [shape for shape in shapes if shape.is_complete(keys)] or shapes
    declared_keys = {key for shape in complete for key in shape.keys if key in keys}
    return [shape for shape in complete if declared_keys <= shape.keys]


@remembered
def ambiguous_enums_in(kind: Kind) -> set[type]:
    """The enums whose members can equal another member of their union, as in `Color | str`."""
    enums: set[type] = set()
    with suppress(NameError):
        for part in parts_of(kind):
            classes = {owner for member in members_of(part) for owner in _classes_of(member)}
            for base in (str, int | float):
                alike = [owner for owner in classes if is_subclass(owner, base)]
                if len(alike) > 1:
                    enums.update(owner for owner in alike if issubclass(owner, Enum))
    return enums


def _classes_of(member: Kind) -> list[Kind]:
    is_literal = class_of(member) is Literal
    return [*map(type, arguments_of(member))] if is_literal else [class_of(member)]


@remembered
def ambiguity_in(kind: Kind) -> str | None:
    """Describe a union within a type that can be read only by guessing. Raises NameError."""
    # Pydantic has rules of its own for the containers in its classes.
    outside_pydantic = [*parts_of(kind, stops_at=is_pydantic_class)]
    for part in parts_of(kind):
        if not is_union(part) or Any in members_of(part) or _has_discriminator(part):
            continue

        objects = _members_written_as("object", part)
        if pair := lookalikes_among(filter(has_fields, objects)):
            tag = class_of(pair[0]).__name__.lower()
            default = "" if is_typed_dict(pair[0]) else f' = "{tag}"'
            return (
                f"{_both(pair)} can be confused, because JSON has no class names. Give each a tag "
                f'field with a different value, such as `kind: Literal["{tag}"]{default}`'
            )
        if pair := _rival_branches(part):
            return (
                f"{_both(pair)} contain their own union, so Pydantic would try both at each level, "
                'in exponential time. Write `Annotated[A | B, Field(discriminator="kind")]`'
            )
        if part in outside_pydantic and (pair := _rival_containers(part)):
            return (
                f"{_both(pair)} can be confused in JSON. Use one of them, as in `list[A | B]`, "
                "or put each into a class with a `Literal` tag"
            )
    return None


def _has_discriminator(union: Kind) -> bool:
    """Whether Pydantic is told how to choose, for the union or for all of its classes."""
    if any(getattr(mark, "discriminator", None) for mark in getattr(union, "__metadata__", ())):
        return True
    with_objects = [part for part in arguments_of(union) if _members_written_as("object", part)]
    return (
        len(with_objects) == 1 and is_union(with_objects[0]) and _has_discriminator(*with_objects)
    )


def _rival_branches(union: Kind) -> tuple[Kind, Kind] | None:
    """Two Pydantic classes that have their union within a field of the same name."""
    owners: dict[str, Kind] = {}
    for member in filter(is_pydantic_class, members_of(union)):
        for name, field in fields_in(member).items():
            if union in parts_of(field.kind) and owners.setdefault(name, member) is not member:
                return owners[name], member
    return None


def _rival_containers(union: Kind) -> tuple[Kind, Kind] | None:
    arrays = _members_written_as("array", union)
    are_tagged_rows = all(
        is_subclass(array, msgspec.Struct) and shape_of(array).tags for array in arrays
    )
    if len(arrays) > 1 and not are_tagged_rows:
        return arrays[0], arrays[1]
    return lookalikes_among(_members_written_as("object", union))


def _both(pair: tuple[Kind, Kind]) -> str:
    return " and ".join(map(name_of_kind, pair))

"""Finds the part of a value that cannot be written as JSON, or that changes when read back."""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from itertools import chain, repeat
from math import isfinite
from operator import le
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

from ritornello.values.equality import has_named_zone
from ritornello.values.faults import Fault
from ritornello.values.kinds import (
    Kind,
    arguments_of,
    class_of,
    fields_in,
    fields_of,
    has_fields,
    is_model,
    is_subclass,
    is_typed_dict,
    members_of,
    parts_of,
    remembered,
)
from ritornello.values.unions import ambiguous_enums_in, shape_of
from ritornello.values.writers import as_data, key_of, no_data, write

_SCALARS = {NoneType, bool, int, float, str}
_SIMPLE = {*_SCALARS, date, datetime, UUID}  # such a value is kept if it comes back equal
_PLAIN = {*_SCALARS, list, tuple, dict}
_NUMBERS = {float, Decimal}
_BYTES = {bytes, bytearray, memoryview}
_ADVICE = re.compile(r"annotate it as (\w+), or convert it first")
_NOT_A_DATE = re.compile(r"Invalid RFC3339 encoded (date|datetime)\b")
_PRIVATE = ". A private field of an attrs class is not written: remove the underscore from {}"
_ABSENT = object()  # in place of a part that has not come back
# For each part of a value: its step in the path, its type, itself, and itself after reading back.
_Pairs = Iterator[tuple[str, Kind, Any, Any]]


class UnknownField(TypeError):
    """A dict has a key that its class lacks. The cluster stores this name, but not the key."""


def unwritable(value: Any, error: Exception) -> Fault:  # noqa: ANN401 - any value
    """Explain why a value cannot be written as JSON. `error` is the exception from the attempt."""
    if isinstance(error, RecursionError):
        return Fault("$", "it is nested too deeply, or contains itself")
    for where, part in _parts(value, "$"):
        try:
            write(part)
        except UnicodeEncodeError as cause:
            wrong = cause.object[cause.start]
            return Fault(where, f"the text has {wrong!a}, which is not valid Unicode: use bytes")
        except Exception as cause:  # noqa: BLE001 - a user's class may raise anything
            if isinstance(part, dict | frozendict):
                return Fault(where, "the keys of a dict must be text or numbers")
            own_text = no_data(type(part))
            return Fault(where, own_text) if str(cause) == own_text else Fault(where, "", cause)
    return Fault("$", "", error)


def not_finite(value: Any) -> Fault | None:  # noqa: ANN401 - any value
    """Find a number that JSON does not have, such as infinity. None if all numbers are fine."""
    for where, part in _parts(value, "$", in_models=True):
        if isinstance(part, float) and not isfinite(part):
            return Fault(where, f"JSON has no {part}")
    return None


def unreadable(value: Any, kind: Kind, error: Exception) -> Fault:  # noqa: ANN401 - any value
    """Explain why a value's JSON cannot be read as `kind`. `error` is the reader's exception."""
    return not_finite(value) or Fault("$", _remedy_for_reader(value, kind, str(error)), error)


def _remedy_for_reader(value: object, kind: Kind, text: str) -> str:
    classes = {type(part) for _, part in _parts(value, "$")}
    if match := _NOT_A_DATE.match(text):
        expected = match[1]
        mistaken = datetime if expected == "date" else date
        if mistaken in classes:
            return f". A {mistaken.__name__} is not a {expected}: convert it first"

    for owner in classes:
        for name in _private_fields_of(owner):
            if f"missing required field `{name}`" in text:
                return _PRIVATE.format(name)
    return _alias_remedy(kind)


def _private_fields_of(owner: type) -> list[str]:
    names = (field.name for field in getattr(owner, "__attrs_attrs__", ()))
    return [name for name in names if name.startswith("_")]


def with_advice(refusal: str, advice: str) -> str:
    """Replace the advice to annotate a value, where that is impossible. `{}` is its type."""
    return _ADVICE.sub(lambda match: advice.format(match[1]), refusal)


def dropped_fields(plain: object, back: object, kind: Kind) -> Iterator[str]:
    """The keys in plain JSON that no field has taken when it was read as `back`."""
    if getattr(back, "__pydantic_root_model__", False):
        kind = fields_in(type(back))["root"].kind
        back = vars(back)["root"]
    for step, part_kind, before, after in _pairs(plain, back, kind) or ():
        if after is _ABSENT:
            yield step
        elif isinstance(before, dict | list):
            yield from dropped_fields(before, after, part_kind)


def change(value: Any, back: Any, kind: Kind, *, may_drop_keys: bool) -> Fault | None:  # noqa: ANN401
    """Describe the first part that changes when the value is read back. None if nothing changes.

    A part may be converted to its annotated type: callers may pass a string for a `date`, a `UUID`
    for a `str`, or a dict for a class. With `may_drop_keys`, a class may ignore undeclared keys.
    """

    def search(value: Any, back: Any, kind: Kind, where: str, *, is_input: bool) -> Fault | None:  # noqa: ANN401
        """`is_input` says that the value is within a dict from which a class is created."""
        value = as_data(value)
        if getattr(back, "__pydantic_root_model__", False) and type(value) is not type(back):
            kind = fields_in(type(back))["root"].kind
            back = back.root
            is_input = True

        pairs = _pairs(value, back, kind)
        if pairs is None:
            if lost := _loss_despite_equality(value, back, enums):
                return Fault(where, lost)
            is_kept = _is_same(value, back) or (is_input and _is_up_to_the_class(value, back))
            return None if is_kept else _difference(value, back, kind, where)

        is_input = type(value) in _PLAIN and (is_input or has_fields(type(back)))
        for step, part_kind, before, after in pairs:
            if after is _ABSENT:
                if not may_drop_keys:
                    unknown = UnknownField(f"{_owner(back, kind)} has no field {step!r}")
                    return Fault(where, "", unknown)
            elif not _is_plainly_kept(before, after):
                problem = search(before, after, part_kind, where + step, is_input=is_input)
                if problem is not None:
                    return problem._replace(why=problem.why + _remedy(type(value), step))
        return None

    if _is_plainly_kept(value, back):
        return None
    enums = ambiguous_enums_in(kind)
    return search(value, back, kind, "$", is_input=False)


def _loss_despite_equality(value: object, back: object, ambiguous_enums: set[type]) -> str | None:
    if type(value) in ambiguous_enums and type(back) is not type(value):
        return (
            f"{_name(value)} comes back as {_name(back)}: JSON cannot tell these members of the "
            "union apart. Pass the member's `value`, or keep only the enum in the union"
        )
    if isinstance(value, time) and has_named_zone(value):
        return (
            "time comes back without its zone, which has no UTC offset without a date: pass the "
            "zone's name separately, or use a datetime"
        )
    return None


def _is_plainly_kept(value: object, back: object) -> bool:
    """A quick test for the usual parts: simple values, lists, and dicts that became objects."""
    if type(value) is list:
        return type(back) is list and len(value) == len(back) and _are_plainly_kept(value, back)
    if type(value) is not dict:
        return type(value) in _SIMPLE and type(value) is type(back) and value == back

    attributes: dict[str, Any] | None = getattr(back, "__dict__", None)
    if attributes is None:
        return False
    if _SIMPLE.issuperset(map(type, value.values())):
        return value.items() <= attributes.items()
    return all(map(_is_plainly_kept, value.values(), map(attributes.get, value, repeat(_ABSENT))))


def _are_plainly_kept(values: list[Any], backs: list[Any]) -> bool:
    """Test the elements of a list. Flat dicts, as in a table, need no call for each."""
    is_table = {*map(type, values)} == {dict} and all(map(hasattr, backs, repeat("__dict__")))
    if is_table and _SIMPLE.issuperset(map(type, chain.from_iterable(map(dict.values, values)))):
        return all(map(le, map(dict.items, values), [vars(back).items() for back in backs]))
    return all(map(_is_plainly_kept, values, backs))


def _is_up_to_the_class(value: object, back: object) -> bool:
    """Whether JSON keeps a value, so that any change is the work of the class's validators."""
    if isinstance(value, str) and isinstance(back, bytes):  # the text may have been read as Base64
        return value.encode() == back
    if type(back) is str and type(value) is not str:  # JSON has turned a key into text
        return False
    if type(value) is int and type(back) is float:
        return float(value) != back  # if they are equal, the integer was rounded
    return type(value) in _PLAIN and not_finite(value) is None


def _difference(value: object, back: object, kind: Kind, where: str) -> Fault | None:
    """Describe how a part has changed. None if it was converted to its annotated type."""
    classes = [*map(class_of, members_of(kind))]
    is_definite = not any(owner in classes for owner in (Any, object, type(value)))
    is_secret = hasattr(value, "get_secret_value")
    if is_definite and not is_secret and _is_intended_conversion(type(value), type(back)):
        return None

    old = _name(value)
    new = _name(back)
    if is_secret:
        new = "asterisks"
        why = "pass the secret's name instead, or reveal it with a `field_serializer`"
    elif isinstance(value, float) and back is None:
        why = "JSON has no such number"
    elif old == new:
        old = f"this {old}"
        new = "another one"
        why = "its value changes when it is read back"
        if not isinstance(value, datetime):
            why += ". If a validator or `__post_init__` changes it, make that code idempotent"
    elif type(value) in classes:
        why = "JSON cannot tell these members of the union apart"
    else:
        why = f"annotate it as {type(value).__name__}, or convert it first"
    return Fault(where, f"{old} comes back as {new}: {why}")


def _remedy(owner: type, step: str) -> str:
    """What to change in a field that is not written, or not found again."""
    if step[1:] in _private_fields_of(owner):
        return _PRIVATE.format(step[1:])
    field = getattr(owner, "model_fields", {}).get(step[1:])
    if field is not None and field.exclude:
        return f". {step[1:]} has `exclude=True`: remove that, or leave the field at its default"
    return _alias_remedy(owner) if field is not None and field.serialization_alias else ""


def _alias_remedy(kind: Kind) -> str:
    """What to change if a model in a type writes a key that it does not read. Otherwise empty."""
    with suppress(NameError):
        for model in filter(is_model, parts_of(kind)):
            for name, field in fields_in(model).items():
                if (key := key_of(model, name)) not in field.keys:
                    return (
                        f". {model.__name__}.{name} is written as {key!r}, but not read by that "
                        "name: replace `serialization_alias` with `alias`"
                    )
    return ""


def _owner(back: object, kind: Kind) -> str:
    declared = filter(is_typed_dict, members_of(kind)) if isinstance(back, dict) else iter(())
    return str(class_of(next(declared, type(back))).__name__)


def _is_intended_conversion(old: type, new: type) -> bool:
    """Whether a value of one type may be passed for another."""
    if old in _BYTES or new in _BYTES:  # text would be read as Base64
        return False
    if new is NoneType or (new is not str and has_fields(old)):
        return False
    return old is not new and (new is str or (old in _PLAIN) != (new in _PLAIN))


def _is_same(value: Any, back: Any) -> bool:  # noqa: ANN401
    try:
        same = not has_fields(type(value)) and value == back
    except Exception:  # noqa: BLE001 - a user's class may raise anything
        same = False
    if same is True:
        return True

    if isinstance(value, datetime) and isinstance(back, datetime):
        # In the hour when clocks are set back, times of different `tzinfo` are never equal.
        return value.utcoffset() == back.utcoffset() and (
            value.replace(tzinfo=None) == back.replace(tzinfo=None)
        )
    # NaN is not equal to itself.
    return type(value) is type(back) and type(value) in _NUMBERS and str(value) == str(back)


def _pairs(value: Any, back: Any, kind: Kind) -> _Pairs | None:  # noqa: ANN401
    """Pair the parts of both values. None if the values have no parts to compare."""
    if isinstance(value, list | tuple | set | frozenset):
        is_array = isinstance(back, list | tuple | set | frozenset)
        return _pairs_of_arrays(value, back, kind) if is_array else None
    if isinstance(value, dict | frozendict) and isinstance(back, dict | frozendict):
        return _pairs_of_dicts(value, back, kind)
    if isinstance(value, dict | frozendict) and has_fields(type(back)):
        return _pairs_of_dict_and_object(value, back, kind)
    if has_fields(type(value)) and isinstance(back, dict | frozendict):
        return _pairs_of_object_and_dict(value, back, kind)
    if has_fields(type(value)) and _generic_class_of(value) is _generic_class_of(back):
        # A model has validated its fields already, so they must come back unconverted.
        fields = {} if is_model(type(back)) else fields_in(_member_for(back, kind))
        return (
            (
                f".{name}",
                fields[name].kind if name in fields else Any,
                getattr(value, name, None),
                getattr(back, name, None),
            )
            for name in field_names(value)
        )
    return None


def _generic_class_of(value: object) -> type:
    """The class of a value. Pydantic creates a subclass for each `Page[Item]`."""
    return getattr(value, "__pydantic_generic_metadata__", {}).get("origin") or type(value)


def _member_for(back: object, kind: Kind) -> Kind:
    """The member of a union as which a value was read."""
    if type(back) is kind:
        return kind
    members = members_of(kind)
    for member in members:
        if is_typed_dict(member):
            if isinstance(back, dict) and (len(members) == 1 or _fits(back, member)):
                return member
        elif class_of(member) not in (Any, object) and _is_instance(back, class_of(member)):
            return member
    return type(back)


def _fits(back: dict[str, Any], typed_dict: Kind) -> bool:
    shape = shape_of(typed_dict)
    tags = {key: write(back[key]) for key in shape.tags if key in back}
    return back.keys() <= shape.keys and shape.allows(tags)


def _is_instance(value: object, owner: Kind) -> bool:
    return isinstance(owner, type) and isinstance(value, owner)


def _pairs_of_arrays(value: Any, back: Any, kind: Kind) -> _Pairs | None:  # noqa: ANN401
    member = _member_for(back, kind)
    if isinstance(value, set | frozenset) and member is list and list not in members_of(kind):
        return None  # without an annotation, a set does not come back
    if isinstance(back, set | frozenset):  # it has no order, so pair equal elements
        if isinstance(value, set | frozenset) and _is_same(value, back):
            equal = {element: element for element in back}
            back = [equal[element] for element in value]
        else:
            value = sorted(value, key=write)
            back = sorted(back, key=write)
    if len(value) != len(back):
        return None

    # A tuple has a type for each position. Other arrays repeat their only type.
    kinds = [field.kind for field in fields_in(member).values()]
    if not kinds:
        kinds = [argument for argument in arguments_of(member) if argument is not ...] or [Any]
    both = enumerate(zip(value, back, strict=True))
    return ((f"[{n}]", kinds[n % len(kinds)], before, after) for n, (before, after) in both)


def _kind_of_key(member: Kind, key: object) -> Kind:
    """The type of the value that a dict has for a key."""
    if is_typed_dict(member):
        field = fields_in(member).get(str(key))
        return Any if field is None else field.kind
    return (Any, *arguments_of(member))[-1] if is_subclass(member, Mapping) else Any


def _pairs_of_dicts(value: Mapping[Any, Any], back: Mapping[Any, Any], kind: Kind) -> _Pairs:
    member = _member_for(back, kind)
    # A key can change too, as from 1 to "1". Then only its position identifies it.
    in_order = dict(zip(value, back, strict=True)) if len(value) == len(back) else {}
    for key, part in value.items():
        key_back = key
        if key not in back:
            if isinstance(key, str) and (is_typed_dict(member) or not in_order):
                yield key, Any, part, _ABSENT
                continue
            key_back = in_order.get(key, str(key))
            yield f", key {key!r}", (*arguments_of(member), Any)[0], key, key_back
        elif type(key) is not str and isinstance(key, Enum | time) and in_order.get(key) == key:
            yield f", key {key!r}", Any, key, in_order[key]  # it may be equal, but not the same
        yield _item(key), _kind_of_key(member, key), part, back.get(key_back)


@remembered
def _names_by_key(kind: Kind) -> dict[str, str | None]:
    """The field that each key in JSON fills. None if the key is known, but is not a field."""
    names: dict[str, str | None] = dict.fromkeys(shape_of(kind).keys)
    for name, field in fields_in(kind).items():
        info = getattr(kind, "__pydantic_fields__", {}).get(name)
        has_path = "AliasPath" in repr(getattr(info, "validation_alias", None))
        names.update(dict.fromkeys([name] if has_path else field.keys, name))
    return names


def _pairs_of_dict_and_object(value: Mapping[Any, Any], back: object, kind: Kind) -> _Pairs:
    member = _member_for(back, kind)
    fields = fields_in(member)
    names = _names_by_key(member)
    extra = getattr(back, "__pydantic_extra__", None) or {}
    for key, part in value.items():
        if key in extra:
            yield _item(key), Any, part, extra[key]
        elif key not in names:
            yield key, Any, part, _ABSENT
        elif (name := names[key]) is not None:
            after = getattr(back, name, None)
            if not _is_plainly_kept(part, after):  # a path is slow to create
                yield _item(key), fields[name].kind, part, after


def _pairs_of_object_and_dict(value: Any, back: Mapping[str, Any], kind: Kind) -> _Pairs | None:  # noqa: ANN401
    member = _member_for(back, kind)
    if member is dict and dict not in members_of(kind):
        return None  # without an annotation, an object does not come back
    if getattr(value, "__pydantic_root_model__", False):
        return _pairs(value.root, back, kind)

    if isinstance(value, msgspec.Struct):  # it can rename and omit fields
        keys = dict(zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True))
        written = msgspec.to_builtins(value, enc_hook=str)
        keys = {name: key for name, key in keys.items() if key in written}
    else:
        keys = {name: key_of(type(value), name) for name in field_names(value)}
    return _pairs_of_dicts({key: getattr(value, name) for name, key in keys.items()}, back, kind)


def _parts(value: Any, where: str, *, in_models: bool = False) -> Iterator[tuple[str, Any]]:  # noqa: ANN401
    """Yield the path and value of each part, the innermost first, and then of the whole value."""
    if isinstance(value, dict | frozendict):
        for key, member in value.items():
            yield from _parts(key, where, in_models=in_models)
            yield from _parts(member, where + _item(key), in_models=in_models)
    elif isinstance(value, list | tuple | set | frozenset):
        for number, member in enumerate(value):
            yield from _parts(member, f"{where}[{number}]", in_models=in_models)
    elif in_models or not hasattr(value, "model_dump"):  # Pydantic writes more types than msgspec
        for name in field_names(value):
            yield from _parts(getattr(value, name, None), f"{where}.{name}", in_models=in_models)
    yield where, value


def field_names(value: Any) -> list[str]:  # noqa: ANN401
    kind = type(value)
    if not hasattr(kind, "model_fields"):
        return [*getattr(kind, "__struct_fields__", ()), *(field.name for field in fields_of(kind))]
    # Skip private attributes, and excluded fields that cannot be written, such as a connection.
    names = [
        name
        for name, field in kind.model_fields.items()
        if not field.exclude or is_data(getattr(value, name, None))
    ]
    return [*names, *(value.__pydantic_extra__ or ())]


def is_data(value: Any) -> bool:  # noqa: ANN401
    try:
        write(value)
    except Exception:  # noqa: BLE001 - a user's class may raise anything
        return False
    return True


def _item(key: Any) -> str:  # noqa: ANN401
    return f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r}]"


def _name(value: Any) -> str:  # noqa: ANN401
    if value is None or (isinstance(value, float) and not isfinite(value)):
        return str(value)
    return "text" if type(value) is str else type(value).__name__

"""Describes a function for the cluster, so that callers need no Python to start it.

Equal code must give an equal declaration in each process: otherwise, a restarted worker would count
as newer code. So there are no default values, which may be a time, a host or a secret.
"""

import inspect
from contextlib import suppress
from datetime import datetime
from math import ceil
from typing import Annotated, Any

import msgspec

from ritornello.functions.definition import Definition
from ritornello.runs.lines import one_line
from ritornello.values.encoding import types_of

_DOC_CHARS = 500
_SCHEMA_BYTES = 32_000  # half of the cluster's limit for a declaration
_ATTEMPTS_MAX = 2**31  # this many attempts or more are declared as unlimited
_KINDS = {
    inspect.Parameter.POSITIONAL_ONLY: "positional",
    inspect.Parameter.POSITIONAL_OR_KEYWORD: "either",
    inspect.Parameter.KEYWORD_ONLY: "keyword",
    inspect.Parameter.VAR_POSITIONAL: "args",
    inspect.Parameter.VAR_KEYWORD: "kwargs",
}
_MANY = ("args", "kwargs")
_BY_NAME = ("properties", "$defs")  # parts of a schema whose keys the user has chosen
# msgspec names no format, because `date-time` would require a time zone.
_DATE_TIME = Annotated[datetime, msgspec.Meta(extra_json_schema={"format": "iso-date-time"})]
_DATED = ((datetime, _DATE_TIME), (datetime | None, _DATE_TIME | None))


def declaration_of(definition: Definition) -> dict[str, Any]:
    parameters = [
        {
            "name": parameter.name,
            "kind": _KINDS[parameter.kind],
            "required": parameter.default is parameter.empty
            and _KINDS[parameter.kind] not in _MANY,
        }
        for parameter in definition.signature.parameters.values()
    ]

    doc = definition.call.__doc__ if inspect.isroutine(definition.call) else None
    first_line = str(doc or "").strip().partition("\n")[0].rstrip()
    attempts = definition.attempts
    schedule = definition.schedule
    declaration = {
        "parameters": parameters,
        "doc": one_line(first_line)[:_DOC_CHARS],
        "attempts": ceil(attempts) if attempts < _ATTEMPTS_MAX else None,
        "undo": True,  # without it, nodes of 0.12.0 remove a cancelled run at once
        "keep_ms": round(definition.keep_s * 1000),
        "history": definition.history,
        "schedule": None if schedule is None else msgspec.to_builtins(schedule.declared),
    }

    if definition.is_sealed:
        declaration["sealed"] = True
    with suppress(Exception):  # any error is fine: a function works without a schema
        declaration["schema"] = _schema(types_of(definition.call), parameters)
    return declaration


def _schema(types: dict[str, Any], parameters: list[dict[str, Any]]) -> Any:  # noqa: ANN401 - JSON
    """Return the JSON Schema of the arguments by name, or None if the annotations give none."""
    models: dict[str, Any] = {}

    def of_model(kind: Any) -> Any:  # noqa: ANN401 - Pydantic's
        model_schema = kind.model_json_schema()
        models.update(model_schema.pop("$defs", {}))
        return {"title": kind.__name__} | model_schema  # the server checks no part with a title

    singles = [parameter for parameter in parameters if parameter["kind"] not in _MANY]
    usable_types: dict[str, Any] = {}
    for name in (parameter["name"] for parameter in singles):
        with suppress(Exception):  # after any error, the parameter takes any JSON
            msgspec.json.schema(types[name], schema_hook=of_model)
            usable_types[name] = next(
                (new for old, new in _DATED if old == types[name]), types[name]
            )
    if not usable_types:
        return None

    schemas, classes = msgspec.json.schema_components(usable_types.values(), schema_hook=of_model)
    schema = {
        "type": "object",
        "properties": {parameter["name"]: {} for parameter in singles}
        | dict(zip(usable_types, schemas, strict=True)),
        "required": [parameter["name"] for parameter in singles if parameter["required"]],
    }
    if models or classes:
        schema["$defs"] = models | classes

    text = msgspec.json.encode(_without_defaults(schema))
    plain = msgspec.json.decode(text)
    msgspec.msgpack.encode(plain)  # raises for what a request cannot have, such as a huge number
    return plain if len(text) <= _SCHEMA_BYTES else None


def _without_defaults(part: Any) -> Any:  # noqa: ANN401 - JSON
    if isinstance(part, list):
        return [_without_defaults(subschema) for subschema in part]
    if not isinstance(part, dict):
        return part

    cleaned = {}
    for key, value in part.items():
        if key in _BY_NAME:  # the user may have named a parameter `default`
            cleaned[key] = {name: _without_defaults(schema) for name, schema in value.items()}
        elif key != "default":
            cleaned[key] = _without_defaults(value)
    return cleaned

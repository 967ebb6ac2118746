"""Prints the TypeScript types of the HTTP answers, for `test_lint.py`."""

import json
from typing import Any

import msgspec

from ritornello_api.http.openapi import document
from ritornello_api.routes.table import ROUTES

_SIMPLE = {
    "boolean": "boolean",
    "integer": "number",
    "null": "null",
    "number": "number",
    "string": "string",
}


def main() -> None:
    """Declare each schema of /openapi.json, and the answer of each path without parameters."""
    found = msgspec.json.decode(msgspec.json.encode(document(ROUTES)))
    lines = [f"type {name} = {_type(one)};" for name, one in found["components"]["schemas"].items()]
    lines.append("interface Answers {")
    for path, operations in found["paths"].items():
        answer = operations.get("get", {}).get("responses", {}).get("200", {}).get("content", {})
        if "{" not in path and "schema" in answer.get("application/json", {}):
            lines.append(f'"{path[1:]}": {_type(answer["application/json"]["schema"])};')
    lines += ["}", "type Answer<Path> = Path extends keyof Answers ? Answers[Path] : any;"]
    print("declare namespace Api {", *lines, "}", sep="\n")  # noqa: T201


def _type(schema: dict[str, Any]) -> str:
    match schema:
        case {"$ref": reference}:
            return str(reference).rpartition("/")[2]
        case {"enum": values}:
            return " | ".join(map(json.dumps, values))
        case {"type": list(kinds)}:
            return " | ".join(_type(schema | {"type": kind}) for kind in kinds)
        case {"type": str(kind)} if kind in _SIMPLE:
            return _SIMPLE[kind]
        case {"type": "array", "items": items}:
            return f"({_type(items)})[]"
        case {"properties": fields}:
            always = schema["required"]
            named = [f"{one}{'' if one in always else '?'}: {_type(fields[one])}" for one in fields]
            return f"{{ {'; '.join(named)} }}"
        case {"additionalProperties": dict(values)}:
            return f"Record<string, {_type(values)}>"
        case {"anyOf": choices}:
            return " | ".join(map(_type, choices))
        case {"type": "object"}:
            return "Record<string, any>"
        case {"allOf": [{}]}:
            return "any"
        case _:
            raise NotImplementedError(f"cannot write this schema in TypeScript: {schema}")


if __name__ == "__main__":
    main()

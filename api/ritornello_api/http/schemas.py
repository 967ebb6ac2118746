"""JSON schemas for the OpenAPI document, in forms that client generators handle well."""

from collections.abc import Iterable
from typing import Any

import msgspec

from ritornello_api.http.bodies import NOT_IN_HTTP

REFERENCE = "#/components/schemas/{name}"

Schema = dict[str, Any]

_NULL = {"type": "null"}
_ANY: Schema = {"allOf": [{}]}  # for {}, some clients send null if the field is not set
# Without a format, clients for Java, Go and C# use 32 bits.
_FORMATS = {"integer": "int64", "number": "double"}


class Schemas:
    """The schemas of some types. `components` contains the schemas that others refer to."""

    def __init__(self, types: Iterable[Any]) -> None:
        unique = list(dict.fromkeys(types))
        schemas, components = msgspec.json.schema_components(unique, ref_template=REFERENCE)
        self._schemas = dict(zip(unique, schemas, strict=True))
        # Operations of transactions get longer names, because `New` is a reserved word in Java.
        self._names = {
            name: f"{name}Operation" if "op" in one["properties"] else name
            for name, one in components.items()
        }
        self.components: dict[str, Schema] = {}
        for name, one in components.items():
            title = self._names[name]
            self.components[title] = self._convert(one | {"title": title})

    def of(self, type_: Any) -> Schema:  # noqa: ANN401 - any type that msgspec knows
        return self._convert(self._schemas[type_])

    def of_text(self, type_: Any) -> Schema:  # noqa: ANN401 - as above
        """The schema of a value in a path, a query or a header."""
        return self._as_text(self._schemas[type_])

    def make_optional(self, type_: Any, field: str) -> None:  # noqa: ANN401 - as above
        """Let a structure's schema not require a field."""
        component = self.components[self.of(type_)["$ref"].rpartition("/")[2]]
        component["required"] = [one for one in component["required"] if one != field]

    def _as_text(self, schema: Schema) -> Schema:
        """Replace a union by its text form, because generated clients cannot send unions."""
        if "items" in schema:
            return self._convert(schema | {"items": {}}) | {"items": self._as_text(schema["items"])}
        if "anyOf" not in schema:
            return self._convert(schema)
        options = [self._as_text(one) for one in schema["anyOf"] if one != _NULL]
        if len(options) == 1:
            return options[0]
        # In a URL, a number is text too. For this form, clients for TypeScript accept both types,
        # and those for Java, Go and C# a string.
        text = next(one for one in options if one["type"] == "string")
        return {"type": [one["type"] for one in options], "anyOf": [text]}

    def _convert(self, schema: Schema) -> Schema:
        if schema.keys() <= {"description"}:
            return _ANY | schema
        if "$ref" in schema:
            return {"$ref": self._renamed(schema["$ref"])}
        if "anyOf" in schema:
            return self._convert_union(schema)
        found = dict(schema)
        if "properties" in found:
            found["properties"] = {
                name: self._convert(one)
                for name, one in found["properties"].items()
                if name not in NOT_IN_HTTP
            }
        for name in ("items", "additionalProperties"):
            if isinstance(found.get(name), dict):
                found[name] = self._convert(found[name])
        if "enum" in found:
            found["type"] = "string"
        if "contentEncoding" in found:
            found["format"] = "byte"  # lets clients encode and decode Base64
        elif found.get("type") in _FORMATS:
            found["format"] = _FORMATS[found["type"]]
        # Clients would send a `default`, and so reset settings that the caller did not change.
        default = found.pop("default", None)
        if default or default == 0:
            text = msgspec.json.encode(default).decode().strip('"')
            found["description"] = f"{found.get('description', '')} Default: {text}.".lstrip()
        return found

    def _convert_union(self, schema: Schema) -> Schema:
        found = {name: one for name, one in schema.items() if name not in {"anyOf", "default"}}
        options = [self._convert(one) for one in schema["anyOf"]]
        match options:
            case [{"type": str(kind), **rest}, {"type": "null"}] if "enum" not in rest:
                return found | rest | {"type": [kind, "null"]}
        found["anyOf"] = options
        if "discriminator" in found:
            mapping = found["discriminator"]["mapping"]
            renamed = {tag: self._renamed(one) for tag, one in mapping.items()}
            found["discriminator"] = found["discriminator"] | {"mapping": renamed}
        if "title" not in found:
            return found
        # Generators invent a name for each union that is not a component.
        self.components[found["title"]] = found
        return {"$ref": REFERENCE.format(name=found["title"])}

    def _renamed(self, reference: str) -> str:
        return REFERENCE.format(name=self._names.get(name := reference.rpartition("/")[2], name))

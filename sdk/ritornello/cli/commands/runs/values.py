"""Arguments and messages as people type them: JSON, or else text."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import click
import msgspec
from msgspec import Raw

from ritornello.cli import output
from ritornello.cli.data_files import read_file
from ritornello.system.text import NotUtf8Error, text_in

# The JSON Schema type of a value, by its first character. Any other character begins a number.
_TYPES = {"{": "object", "[": "array", "t": "boolean", "f": "boolean", "n": "null"}
_PYTHON = frozenset(("True", "False", "None"))
_SHOWN_CHARS = 60


def value_of(text: str, types: Collection[str] = ()) -> Raw:
    """Convert a word of the command line to JSON. Raises `click.UsageError`.

    If the declared `types` have string but no number, a word such as 12345 stays text.
    """
    bare = text.strip()
    try:
        as_text = Raw(msgspec.json.encode(text))
    except UnicodeEncodeError as error:
        raise click.UsageError(f"{text[:_SHOWN_CHARS]!a} is not UTF-8") from error

    try:
        as_json = msgspec.json.decode(text, type=Raw)
    except msgspec.DecodeError, RecursionError:
        if "string" not in types and (bare in _PYTHON or bare.startswith(("{", "["))):
            raise click.UsageError(
                f"{output.plain(bare[:_SHOWN_CHARS])} is not JSON, such as true, null or "
                """'{"a": 1}'. If it is text, put it in double quotes: '"[text]"'"""
            ) from None
        return as_text

    is_json_meant = (
        bare.startswith('"') or "string" not in types or _TYPES.get(bare[0], "number") in types
    )
    return as_json if is_json_meant else as_text


def message_in(file: str) -> bytes:
    """Read a message. A file named `*.json` must be JSON. Raises `click.UsageError`."""
    data = read_file(file)
    name = "the input" if file == "-" else file
    must_be_json = file.lower().endswith(".json")
    try:
        text = text_in(data)
    except NotUtf8Error as error:
        if must_be_json:
            raise click.UsageError(f"{name} {error}") from None
        output.note(f"{name} is not UTF-8, so it is sent as bytes")
        return data

    if not text:  # the server would read an empty body as `true`
        raise click.UsageError("the file is empty; to send true, leave out --file")
    try:
        msgspec.json.decode(text, type=Raw)
    except (msgspec.DecodeError, RecursionError) as error:
        if must_be_json:
            raise click.UsageError(f"{name} is not JSON: {error}") from None
        return data
    return text.encode()


def _types(schema: object, definitions: Mapping[str, Any]) -> set[str]:
    """The types that a JSON Schema allows. Enums and classes are references to `definitions`."""
    if not isinstance(schema, dict):
        return set()
    if "$ref" in schema:
        return _types(definitions.get(schema["$ref"].rpartition("/")[2]), {})

    declared = schema.get("type", [])
    types = {declared} if isinstance(declared, str) else set(declared)
    if any(isinstance(choice, str) for choice in schema.get("enum", ())):
        types.add("string")
    for alternative in schema.get("anyOf", ()):
        types |= _types(alternative, definitions)
    return {"number" if name == "integer" else name for name in types}


def arguments_of(
    words: Sequence[str], keywords: Sequence[str], declaration: Mapping[str, Any]
) -> dict[str, object]:
    """Make `args` and `kwargs` from VALUE and NAME=VALUE. The declaration may be empty."""
    schema = declaration.get("schema") or {}
    definitions = schema.get("$defs", {})
    types = {
        name: _types(field, definitions) for name, field in schema.get("properties", {}).items()
    }

    positional_types = (
        types.get(parameter["name"], ())
        for parameter in declaration.get("parameters", ())
        if parameter["kind"] in {"positional", "either"}
    )
    args = [value_of(word, next(positional_types, ())) for word in words]

    kwargs: dict[str, Raw] = {}
    for keyword in keywords:
        name, equals, word = keyword.partition("=")
        if not equals or not name.isidentifier():
            raise click.UsageError(f"--arg is {keyword[:_SHOWN_CHARS]!r}; write NAME=VALUE")
        if name in kwargs:
            raise click.UsageError(f"--arg has {name} twice")
        kwargs[name] = value_of(word, types.get(name, ()))
    return {"args": args, "kwargs": kwargs}

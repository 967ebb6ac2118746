"""The schemas of the OpenAPI document suit client generators."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.api.http.client import Client
from tests.api.http.contract import the_document

DOCUMENT = the_document()


def _schemas(found: Any, path: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """All schemas of the document, with their paths."""
    if isinstance(found, dict):
        if isinstance(found.get("type"), str | list):
            yield path, found
        for name, one in found.items():
            if name != "examples":
                yield from _schemas(one, f"{path}/{name}")
    elif isinstance(found, list):
        for position, one in enumerate(found):
            yield from _schemas(one, f"{path}/{position}")


def test_every_number_has_a_format_that_holds_its_values() -> None:
    formats = {"integer": "int64", "number": "double"}
    count = 0
    for path, schema in _schemas(DOCUMENT):
        if "anyOf" in schema:
            continue  # a number as text
        types = schema["type"] if isinstance(schema["type"], list) else [schema["type"]]
        for one in formats.keys() & types:
            assert schema.get("format") == formats[one], path
            assert schema.get("minimum", 0) >= -(2**63), path
            assert schema.get("maximum", 0) < 2**63, path
            count += 1
    assert count > 200


def test_no_schema_has_a_default_that_clients_would_send() -> None:
    assert not [path for path, schema in _schemas(DOCUMENT) if "default" in schema]


def test_values_in_paths_queries_and_headers_are_no_unions() -> None:
    parameters = [*DOCUMENT["components"]["parameters"].values()]
    for operations in DOCUMENT["paths"].values():
        for operation in operations.values():
            parameters += [one for one in operation["parameters"] if "$ref" not in one]
    for one in parameters:
        schema = one["schema"].get("items", one["schema"])
        (only,) = schema.get("anyOf", [schema])
        assert isinstance(only.get("type"), str), one["name"]


@pytest.mark.live
@pytest.mark.parametrize(
    ("media", "null"),
    [("application/json", b"null\n"), ("application/msgpack", b"\xc0")],
    ids=["json", "msgpack"],
)
async def test_null_is_a_body_without_fields(caller: Client, media: str, null: bytes) -> None:
    headers = {"Content-Type": media}
    created = await caller.ask(
        "POST", "/v1/themes/7/sessions?key=a&hold=true", null, headers=headers
    )
    assert created.status == 201
    path = "/v1/themes/7/keys/a"
    assert (await caller.get(path)).json["chunks"] == []
    ended = {**headers, "Ritornello-Epoch": "1"}
    assert (await caller.ask("DELETE", path, null, headers=ended)).status == 200
    assert (await caller.ask("POST", "/v1/cluster/transfer", null, headers=headers)).status == 200

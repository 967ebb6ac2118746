"""The OpenAPI document is valid, complete and correct."""

import dataclasses
import re
from typing import Any

import jsonschema_rs
import msgspec
import pytest
from aiohttp import hdrs

from ritornello_api.http.route import Route
from ritornello_api.routes.table import ROUTES
from ritornello_api.schemas.problems import STATUSES
from ritornello_cluster import failures
from ritornello_state import Failure
from ritornello_state.errors import FAILURES
from tests.api.http.client import Client
from tests.api.http.contract import resolve, the_document

DOCUMENT = the_document()
OPERATIONS = [
    (method, path, operation)
    for path, operations in DOCUMENT["paths"].items()
    for method, operation in operations.items()
]
IDS = [f"{method} {path}" for method, path, _ in OPERATIONS]


@pytest.mark.live
async def test_the_server_returns_the_document(caller: Client) -> None:
    answer = await caller.get("/openapi.json")
    assert answer.json == DOCUMENT


@pytest.mark.slow
def test_the_document_is_valid_openapi() -> None:
    import openapi_spec_validator  # noqa: PLC0415 - the quick tests need not pay for it

    openapi_spec_validator.validate(DOCUMENT)


def test_the_document_has_exactly_the_routes_of_the_server() -> None:
    assert {(method.upper(), path) for method, path, _ in OPERATIONS} == {
        (route.method, route.path) for route in ROUTES
    }
    names = [operation["operationId"] for _, _, operation in OPERATIONS]
    assert len(set(names)) == len(names)


@pytest.mark.live
@pytest.mark.parametrize("path", DOCUMENT["paths"])
async def test_a_path_accepts_exactly_the_documented_methods(caller: Client, path: str) -> None:
    concrete = re.sub(r"\{theme\}", "7", re.sub(r"\{(id|key|name)\}", "1", path))
    allowed = (await caller.ask("OPTIONS", concrete)).headers["Allow"].split(", ")
    listed = {one.upper() for one in DOCUMENT["paths"][path]}
    assert set(allowed) - {"OPTIONS", "HEAD"} == listed
    assert ("HEAD" in allowed) == ("GET" in listed)
    for other in hdrs.METH_ALL - set(allowed) - {"CONNECT"}:
        assert (await caller.ask(other, concrete)).status == 405


@pytest.mark.slow
@pytest.mark.parametrize(("path", "operation"), [one[1:] for one in OPERATIONS], ids=IDS)
def test_the_parameters_of_every_path_are_documented(path: str, operation: dict[str, Any]) -> None:
    parameters = [resolve(one) for one in operation["parameters"]]
    named = [one["name"] for one in parameters if one["in"] == "path"]
    assert named == re.findall(r"\{(\w+)\}", path)
    keys = [(one["in"], one["name"]) for one in parameters]
    assert len(set(keys)) == len(keys)


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES, ids=[f"{one.method} {one.path}" for one in ROUTES])
def test_the_scope_of_every_route_is_documented(route: Route) -> None:
    operation = DOCUMENT["paths"][route.path][route.method.lower()]
    if route.scope is None:
        assert "security" not in operation
        assert ("401" in operation["responses"]) == (401 in route.problems)
    else:
        assert f"scope `{route.scope.name.lower()}`" in operation["description"]
        assert "401" in operation["responses"]


@pytest.mark.slow
def test_every_example_is_valid() -> None:
    count = 0
    for content in _contents():
        schema = {**content.get("schema", {}), "components": DOCUMENT["components"]}
        for example in content.get("examples", {}).values():
            jsonschema_rs.Draft202012Validator(schema).validate(example["value"])
            count += 1
    assert count > 20


def _contents() -> list[dict[str, Any]]:
    found = []
    for _, _, operation in OPERATIONS:
        holders = [operation.get("requestBody", {}), *map(resolve, operation["responses"].values())]
        for holder in holders:
            found += holder.get("content", {}).values()
    return found


@pytest.mark.live
async def test_the_examples_of_bodies_are_accepted(caller: Client) -> None:
    for method, path, operation in OPERATIONS:
        content = operation.get("requestBody", {}).get("content", {}).get("application/json", {})
        for example in content.get("examples", {}).values():
            concrete = path.replace("{theme}", "7").replace("{id}", "1a").replace("{key}", "k")
            body = example["value"] | ({"wait": 0} if "wait" in example["value"] else {})
            answer = await caller.ask(method.upper(), concrete, json=body)
            assert answer.status != 400, (path, answer.body)


@pytest.mark.live
async def test_a_body_may_be_empty_where_the_document_says_so(caller: Client) -> None:
    for method, path, operation in OPERATIONS:
        if (body := operation.get("requestBody")) is None:
            continue
        concrete = path.replace("{theme}", "7").replace("{id}", "1a").replace("{key}", "k")
        without = await caller.ask(method.upper(), concrete)
        assert not body["required"] or without.status == 400, path
        for media in ("application/json", "application/msgpack"):
            empty = await caller.ask(method.upper(), concrete, b"", headers={"Content-Type": media})
            assert empty.status == without.status, (path, media, empty.body)


def test_every_error_code_is_documented() -> None:
    ours = {one.code for one in FAILURES}
    ours |= {one.code for one in (failures.TimedOut, failures.Stopping, failures.TooLarge)}
    assert ours <= STATUSES.keys()
    text = msgspec.json.encode(DOCUMENT["components"]["responses"]).decode()
    elsewhere = {"method_not_allowed"}  # only for methods that are not in the document
    assert {code for code in STATUSES if f"`{code}`" not in text} == elsewhere


def test_every_field_of_an_error_is_documented() -> None:
    kinds = [*FAILURES, *(one for one in vars(failures).values() if isinstance(one, type))]
    names = {
        field.name for one in kinds if issubclass(one, Failure) for field in dataclasses.fields(one)
    }
    names -= {"session_id", "holder_id", "problem"}  # `id`, `holder` and `detail` for clients
    # These are about the nodes, and only help to debug them.
    names -= {"deadline_ms", "floor", "incarnation", "sequence", "supported", "term", "version"}
    for schema in ("Problem", "OperationProblem"):
        documented = DOCUMENT["components"]["schemas"][schema]["properties"].keys()
        assert names - {"position", "cause"} <= documented


def test_all_components_are_used() -> None:
    text = msgspec.json.encode(DOCUMENT).decode()
    for group in ("schemas", "responses", "headers", "parameters"):
        for name in DOCUMENT["components"][group]:
            assert f'"#/components/{group}/{name}"' in text, (group, name)

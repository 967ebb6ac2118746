"""What the routes for runs do with the declarations of a function."""

import inspect
from itertools import combinations
from pathlib import Path
from typing import Any

import msgspec
import pytest

from ritornello_api.functions.declarations import Declaration
from ritornello_api.runs.arguments import mismatch
from tests.api.http.client import Client, token_holders
from tests.api.runs.calls import START, declaration, declare

pytestmark = pytest.mark.live


async def test_arguments_must_fit_a_live_declaration_or_else_the_deciding_one(http: Client) -> None:
    async def start(**fields: Any) -> int:
        return (await http.post(START, json=fields)).status

    first = (await http.post(START, json={"key": "k"})).json
    assert (first["declared"], "no worker has declared ship" in first["note"]) == (False, True)
    await declare(http, "old", declaration("address"))
    await declare(http, "new", declaration("address", "weight"))
    assert [await start(args=[1] * count) for count in range(4)] == [422, 201, 201, 422]
    wrong = await http.post(START, json={"kwargs": {"adress": 1}})
    assert wrong.json["detail"] == "ship(address, weight) takes no 'adress' in `kwargs`"
    assert (await start(check=False), await start(key="k")) == (201, 200)
    await http.delete("/v1/workers/old")
    await http.delete("/v1/workers/new")
    assert [await start(args=[1] * count) for count in (1, 2)] == [422, 201]


async def test_types_must_fit_any_live_worker(http: Client) -> None:
    async def start(cents: Any, **fields: Any) -> int:
        return (await http.post(START, json={"args": [cents], **fields})).status

    def typed(kind: str) -> dict[str, Any]:
        return declaration("cents", schema={"properties": {"cents": {"type": kind}}})

    await declare(http, "old", typed("integer"))
    assert [await start(900), await start("900"), await start("9", check=False)] == [201, 422, 201]
    await declare(http, "new", typed("string"))
    assert [await start(one) for one in (900, "900", None)] == [201, 201, 422]
    await declare(http, "untyped", declaration("cents"))
    assert await start(None) == 201


def doubling(kind: Any) -> dict[str, Any]:
    """A small schema whose references stand for 2**60 parts."""
    parts = {str(one): kind({"$ref": f"#/$defs/{one + 1}"}) for one in range(60)}
    return {"properties": {"a": {"$ref": "#/$defs/0"}}, "$defs": parts | {"60": {}}}


async def test_no_schema_hangs_or_fails_a_start(http: Client) -> None:
    schemas = [
        {"properties": 7},
        {"properties": {"a": {"$ref": "#/$defs/a"}}, "$defs": {"a": {"$ref": "#/$defs/a"}}},
        {"properties": {"a": {"$ref": "other.json"}}},
        {"properties": {"a": {"type": ["string", 1], "enum": {}, "format": []}}},
        {"properties": {"a": {"type": "string", "pattern": "^(a+)+$"}}},
        doubling(lambda ref: {"anyOf": [ref, ref]}),
        doubling(lambda ref: {"prefixItems": [ref, ref], "items": False}),
        doubling(lambda ref: {"properties": {"a": ref, "b": ref}}),
    ]
    found = []
    for schema in schemas:
        await declare(http, "w", declaration("a", schema=schema))
        found.append((await http.post(START, json={"args": ["a" * 64 + "!"]})).status)
    assert found == [201] * 6 + [422] * 2


async def test_an_unknown_function_is_named_with_the_nearest_one(http: Client) -> None:
    await declare(http, "w", declaration())
    started = await http.post("/v1/functions/shipp/runs")
    assert started.status == 201
    assert "no worker has declared shipp (did you mean ship?)" in started.json["note"]
    assert "did you mean ship?" in (await http.get("/v1/functions/shipp")).json["detail"]
    assert "mean" not in (await http.post("/v1/functions/bill/runs")).json["note"]


async def test_a_token_is_not_told_the_names_of_other_functions(tmp_path: Path) -> None:
    async with token_holders(tmp_path, own="admin", b='call ["shop"]') as (_, owner, stranger):
        await declare(owner, "w", declaration())
        notes = [
            (await one.post("/v1/functions/shop/runs")).json["note"] for one in (owner, stranger)
        ]
    assert ["ship" in one for one in notes] == [True, False]


def test_arguments_fit_exactly_if_python_binds_them() -> None:
    kinds = ("positional", "either", "args", "keyword", "kwargs")
    functions: list[Any] = [
        lambda: 0,
        lambda a, /, b, c=1: 0,  # noqa: ARG005
        lambda a, /, b=1, *more, c, **named: 0,  # noqa: ARG005
        lambda a, *, b, c=1: 0,  # noqa: ARG005
    ]
    for function in functions:
        parameters = [
            {"name": one.name, "kind": kinds[one.kind], "required": one.default is one.empty}
            for one in inspect.signature(function).parameters.values()
        ]
        declared = msgspec.convert(declaration() | {"parameters": parameters}, Declaration)
        for count in range(5):
            for names in (one for size in range(4) for one in combinations([*"abc", "more"], size)):
                try:
                    function(*range(count), **dict.fromkeys(names))
                except TypeError:
                    assert mismatch(declared, count, names)
                else:
                    assert not mismatch(declared, count, names)


async def test_a_start_cannot_take_the_key_of_a_schedule_or_pass_an_order(http: Client) -> None:
    await declare(http, "w", declaration(schedule={"every_ms": 1000}))
    assert (await http.post(START, json={"key": "schedule", "check": False})).status == 400
    await http.put("/v1/themes/ship/defaults", json={"in_order": 1})
    assert [(await http.post(START, json=one)).status for one in ({}, {"group": "a"})] == [400, 201]


async def test_bring_forward_adds_only_records_to_a_run(http: Client) -> None:
    async def add(key: str, data: bytes) -> int:
        query = f"key={key}&repeat_after=1h&on_conflict=bring_forward"
        return (await http.post(f"/v1/themes/ship/sessions?{query}", data)).status

    await declare(http, "w", declaration())
    call = b'{"function":"ship","kwargs":{"n":1}}'
    assert [await add("run", one) for one in (call, call, b"more", b'{"n":1')] == [201, *[400] * 3]
    assert (await http.get("/v1/runs/1")).json["phase"] == "planned"
    assert [await add("run", one) for one in (b"", b'{"forget": 0}\n')] == [200, 200]
    assert [await add("plain", b"text") for _ in range(2)] == [201, 200]

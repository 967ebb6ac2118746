"""Responses in JSON show data that is JSON, and `start_json` saves the Base64 of `start`."""

import asyncio
from base64 import b64decode

import pytest

from tests.api.http.client import Client

pytestmark = pytest.mark.live

ADA = "/v1/themes/7/keys/ada"
MSGPACK = {"Accept": "application/msgpack"}
JSON = {"Content-Type": "application/json"}
EXACT = b'{"total":19.90,"id":123456789012345678901234567890}'
SEALED = b"ritornello:sealed:3fa9c01e:" + b"A" * 44


async def test_payload_messages_and_result_keep_their_digits(caller: Client) -> None:
    await caller.stored(data=b"\xef\xbb\xbf" + EXACT.replace(b",", b",\n "), key="ada")
    await caller.post(f"{ADA}/append", b"progress")
    for message in (b"1.10", b"plain text", b"null"):
        await caller.post(f"{ADA}/send?name=said", message)

    read, acquired = await caller.get(ADA), await caller.post("/v1/acquire?themes=7")
    for answer, session in ((read, read.json), (acquired, acquired.json["sessions"][0])):
        assert b'"payload":' + EXACT in answer.body
        assert b'"json":1.10' in answer.body
        assert [one.get("json", "absent") for one in session["messages"]] == [1.1, "absent", None]
        assert "result" not in session

    await caller.post(f"{ADA}/finish?keep=1h", b"2.50", epoch=session["epoch"])
    done = await caller.get(ADA)
    assert b'"result":2.50' in done.body
    assert "payload" not in done.json


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"ship it",
        b'1,"phase":"done"',
        b'"\xff"',
        b'"\\ud800"',
        b"1e999",
        b"9" * 5000,
        b"[" * 501 + b"]" * 501,
        SEALED,
        b'{"function":"pay","args":"' + SEALED + b'"}',
    ],
    ids=lambda data: ascii(data[:20]),
)
async def test_other_data_is_only_in_base64(caller: Client, data: bytes) -> None:
    await caller.stored(data=data, key="ada")
    session = (await caller.post(f"{ADA}/acquire")).json
    assert "payload" not in session
    assert b"".join(map(b64decode, session["chunks"])) == data

    await caller.post(f"{ADA}/finish?keep=1h", data, epoch=session["epoch"])
    assert (await caller.get(ADA)).json.keys() & {"payload", "result", "chunks"} == {"chunks"}


async def test_readers_of_one_result_each_get_their_own_format(caller: Client) -> None:
    held = await caller.new(query="?key=ada")
    waits = [caller.get(f"{ADA}?wait=50", headers=one) for one in ({}, MSGPACK)]
    finish = caller.post(f"{ADA}/finish", json={"json": [1]}, epoch=held["epoch"])
    in_json, in_msgpack, _ = await asyncio.gather(*waits, finish)
    assert in_json.json["result"] == [1]
    assert "result" not in in_msgpack.msgpack


async def test_a_parked_message_has_its_json(caller: Client) -> None:
    held = await caller.new(query="?key=ada")
    await caller.post(f"{ADA}/send?name=said", EXACT)
    await caller.delete(ADA, epoch=held["epoch"])
    (parked,) = (await caller.get("/v1/parked_messages")).json["messages"]
    path = f"/v1/parked_messages/{parked['id']}"
    assert b'"json":' + EXACT in (await caller.get(path)).body
    assert "json" not in (await caller.get(path, headers=MSGPACK)).msgpack


async def test_start_json_works_in_a_body_a_query_and_a_transaction(caller: Client) -> None:
    await caller.post(f"{ADA}/send", b'{"name":"said","start_json":%b}' % EXACT, headers=JSON)
    assert b'"payload":' + EXACT in (await caller.get(ADA)).body

    await caller.post("/v1/themes/7/keys/bob/send?name=said&start_json=null")
    send = {"op": "send", "theme": 7, "key": "eve", "name": "said", "start_json": {"lines": []}}
    await caller.post("/v1/txn", json={"operations": [send]})
    assert (await caller.get("/v1/themes/7/keys/bob")).json["payload"] is None
    assert (await caller.get("/v1/themes/7/keys/eve")).json["payload"] == {"lines": []}


async def test_an_invalid_start_json_is_refused(caller: Client) -> None:
    fields = {"name": "said", "start_json": {}}
    both = await caller.post(f"{ADA}/send", json={**fields, "start": ""})
    in_msgpack = await caller.post(f"{ADA}/send", msgpack=fields)
    malformed = await caller.post(f"{ADA}/send?name=said&start_json=word")
    assert "either `start` or `start_json`" in both.json["detail"]
    assert "send `start` instead" in in_msgpack.json["detail"]
    assert malformed.problem == (400, "bad_request")
    assert (await caller.get(ADA)).status == 404

"""A session keeps the trace context of the request that created it."""

import pytest

from tests.api.http.client import Client

pytestmark = pytest.mark.live


PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
OTHER = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00"
KEEP = {"traceparent": PARENT, "tracestate": "rojo=00f067aa0ba902b7,congo=t61rcWkgMzE"}
VIEW = ("traceparent", "tracestate")


async def kept(caller: Client, session: str) -> dict[str, str]:
    seen = (await caller.get(session)).json
    return {name: seen[name] for name in VIEW if name in seen}


async def test_a_session_keeps_the_trace_of_the_request_that_created_it(caller: Client) -> None:
    created = await caller.post("/v1/themes/7/sessions?hold=true", b"a", headers=KEEP)
    session = created.headers["Location"]
    assert await kept(caller, session) == KEEP
    answer = await caller.post(f"{session}/store", epoch=1, json={"repeat_after": 0})
    assert answer.status == 200
    acquired = await caller.post(
        "/v1/acquire", json={"themes": [7]}, headers={"traceparent": OTHER}
    )
    (seen,) = acquired.json["sessions"]
    assert {name: seen[name] for name in VIEW} == KEEP


async def test_a_trace_may_be_in_the_body(caller: Client) -> None:
    fields = {"traceparent": OTHER}
    created = await caller.post("/v1/themes/7/sessions", json=fields | {"hold": True}, headers=KEEP)
    assert await kept(caller, created.headers["Location"]) == fields
    news = [
        {"op": "new", "hold": True, "theme": 7},
        {"op": "new", "hold": True, "theme": 7, **fields},
    ]
    done = await caller.post("/v1/txn", json={"operations": news}, headers=KEEP)
    first, second = (f"/v1/sessions/{one['id']}" for one in done.json["results"])
    assert await kept(caller, first) == KEEP
    assert await kept(caller, second) == fields


@pytest.mark.parametrize(
    "headers",
    [
        {"traceparent": "nothing", "tracestate": "a=b"},
        {"traceparent": PARENT + "-more"},
        {"traceparent": PARENT.upper()},
        {"tracestate": "a=b"},
        {"traceparent": f"00-{'0' * 32}-b7ad6b7169203331-01"},
        {"traceparent": f"00-0af7651916cd43dd8448eb211c80319c-{'0' * 16}-01"},
        {"traceparent": f"ff{PARENT[2:]}"},
    ],
)
async def test_an_invalid_trace_in_a_header_is_ignored(
    caller: Client, headers: dict[str, str]
) -> None:
    created = await caller.post("/v1/themes/7/sessions?hold=true", b"a", headers=headers)
    assert created.status == 201
    assert await kept(caller, created.headers["Location"]) == {}


@pytest.mark.parametrize("later", [f"cc{PARENT[2:]}-what-is-new", f"01{PARENT[2:-2]}ff"])
async def test_the_known_part_of_a_later_trace_version_is_kept(caller: Client, later: str) -> None:
    created = await caller.post(
        "/v1/themes/7/sessions?hold=true", b"a", headers={"traceparent": later}
    )
    assert await kept(caller, created.headers["Location"]) == {"traceparent": PARENT}


async def test_a_tracestate_that_is_too_long_is_left_out(caller: Client) -> None:
    headers = {"traceparent": PARENT, "tracestate": "a=" + "b" * 511}
    created = await caller.post("/v1/themes/7/sessions?hold=true", b"a", headers=headers)
    assert await kept(caller, created.headers["Location"]) == {"traceparent": PARENT}


async def test_an_invalid_trace_in_the_body_is_refused(caller: Client) -> None:
    for fields in (
        {"traceparent": "nothing"},
        {"traceparent": PARENT, "tracestate": "\n"},
        {"tracestate": "\n"},
    ):
        answer = await caller.post("/v1/themes/7/sessions", json={"hold": True, **fields})
        assert answer.problem == (400, "bad_request")


async def test_a_request_with_the_same_key_may_have_another_trace(caller: Client) -> None:
    path, key = "/v1/themes/7/sessions?hold=true", {"Idempotency-Key": "once"}
    first = await caller.post(path, b"a", headers={**key, "traceparent": PARENT})
    again = await caller.post(path, b"a", headers={**key, "traceparent": OTHER})
    assert (first.status, first.json) == (again.status, again.json)
    assert await kept(caller, first.headers["Location"]) == {"traceparent": PARENT}

"""Requests of clients, and the operations that they become."""

from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ritornello_api.schemas import requests as ask
from ritornello_api.schemas.identifiers import key_text, session_number, session_text
from ritornello_api.schemas.problems import Refusal
from ritornello_state import Cause, OnConflict, Operation, encode
from ritornello_state import operations as op
from ritornello_state.limits import DAY_MS, PRIORITY_DEFAULT

CONSUMER = b"~/worker"


def encoded(kind: type[ask.Request], **fields: Any) -> bytes:
    """Decode a request from JSON, and return its encoded operation."""
    return msgspec.json.decode(msgspec.json.encode(fields), type=kind).encoded(CONSUMER)


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        (
            {"op": "new", "theme": 7},
            op.New(7, None, b"", PRIORITY_DEFAULT, None, OnConflict.REJECT, CONSUMER),
        ),
        (
            {
                "op": "new",
                "theme": 7,
                "key": "é",
                "text": "é",
                "priority": 1,
                "repeat_after": 0.0015,
                "on_conflict": "bring_forward",
            },
            op.New(7, "é".encode(), "é".encode(), 1, 2, OnConflict.BRING_FORWARD, CONSUMER),
        ),
        (
            {"op": "append", "id": "1a", "epoch": 2, "data": "YQ==", "if_revision": 3},
            op.Append(26, 2, b"a", 3),
        ),
        ({"op": "append", "theme": 7, "key": "k"}, op.Append((7, b"k"), None, b"")),
        ({"op": "replace", "id": "1", "text": "x"}, op.Replace(1, None, b"x")),
        ({"op": "remove", "id": "1", "epoch": 2}, op.Remove(1, 2)),
        (
            {"op": "store", "id": "1", "epoch": 2, "cause": "failed", "reason": "so"},
            op.Store(1, 2, None, Cause.FAILED, "so"),
        ),
        ({"op": "store", "id": "1", "repeat_after": 60}, op.Store(1, None, 60_000)),
        ({"op": "store", "id": "1", "epoch": 2, "seen": 0}, op.Await(1, 2, 0)),
        (
            {"op": "store", "id": "1", "epoch": 2, "seen": 3, "repeat_after": 60},
            op.Await(1, 2, 3, 60_000),
        ),
        (
            {"op": "finish", "id": "1", "epoch": 2, "text": "a", "keep": 1.5, "seen": 3},
            op.Finish(1, 2, b"a", 1500, 3),
        ),
        ({"op": "send", "id": "1", "name": "paid", "data": "YQ=="}, op.Send(1, "paid", b"a")),
        (
            {"op": "send", "theme": 7, "key": "k", "name": "paid", "start": b""},
            op.Send((7, b"k"), "paid", b"", b""),
        ),
        ({"op": "touch", "id": "1", "epoch": 2}, op.Touch(1, 2, CONSUMER)),
        ({"op": "park", "id": "1", "epoch": 2, "reason": "so"}, op.Park(1, 2, "so")),
        ({"op": "unpark", "id": "1"}, op.Unpark(1)),
        ({"op": "take", "id": "1", "if_revision": 5}, op.AcquireSession(1, CONSUMER, 5)),
        ({"op": "acquire", "themes": [7, 8], "count": 3}, op.Acquire((7, 8), 3, CONSUMER)),
        (
            {
                "op": "txn",
                "operations": [{"op": "remove", "id": "1"}, {"op": "unpark", "id": "2"}],
            },
            op.Txn((op.Remove(1, None), op.Unpark(2))),
        ),
    ],
)
def test_a_request_becomes_an_operation(request_: dict[str, Any], expected: Operation) -> None:
    kinds = {one.__struct_config__.tag: one for one in ask.WebSocketRequest.__args__}
    kind: type[ask.Request] = kinds[request_["op"]]
    assert encoded(kind, **request_) == encode(expected)
    packed = dict(request_)
    if "data" in packed:
        packed["data"] = b"a"
    found = msgspec.msgpack.decode(msgspec.msgpack.encode(packed), type=kind)
    assert found.encoded(CONSUMER) == encode(expected)


@pytest.mark.parametrize(
    "request_",
    [
        {},
        {"id": "1", "theme": 7, "key": "k"},
        {"id": "1", "key": "k"},
        {"theme": 7},
        {"key": "k"},
    ],
)
def test_a_request_names_its_session_in_exactly_one_way(request_: dict[str, Any]) -> None:
    with pytest.raises(Refusal, match="name the session"):
        encoded(ask.Remove, op="remove", **request_)


def test_data_and_text_exclude_each_other() -> None:
    with pytest.raises(Refusal, match="as `data` or as `text`"):
        encoded(ask.New, op="new", theme=7, data="YQ==", text="a")


@pytest.mark.parametrize(
    ("field", "request_"),
    [
        ("key", ask.New(theme=7, key="\ud800")),
        ("text", ask.New(theme=7, text="\ud800")),
        ("key", ask.Remove(theme=7, key="\ud800")),
    ],
)
def test_text_that_utf_8_cannot_encode_is_refused(field: str, request_: ask.Request) -> None:
    with pytest.raises(Refusal, match=f"{field}.*surrogate"):
        request_.encoded(None)


def test_invalid_keys_are_refused() -> None:
    """If invalid characters were replaced, a key could become equal to another key."""
    with pytest.raises(Refusal, match="surrogate"):
        ask.key_of("\ud800")
    with pytest.raises(Refusal, match="at least one character"):
        ask.key_of("")


@given(st.text(st.characters(exclude_categories=["Cs"]), min_size=1))
def test_a_key_comes_back_as_it_was(key: str) -> None:
    assert key_text(ask.key_of(key)) == key


@given(st.integers(1, 2**64 - 1))
def test_an_id_has_one_form(number: int) -> None:
    text = session_text(number)
    assert session_number(text) == number
    for other in (f"0{text}", text + " ", f"0x{text}", f"+{text}"):
        assert session_number(other) is None
    if text.upper() != text:
        assert session_number(text.upper()) is None


@given(st.text("0123456789abcdefABCDEFx_+- \n\0٣"))
def test_an_invalid_id_is_none(text: str) -> None:
    number = session_number(text)
    assert number is None or session_text(number) == text


def test_an_idempotency_key_wraps_the_operation() -> None:
    asked = ask.Remove(id="1", idempotency_key="k")
    assert asked.encoded_on(1, None) == encode(op.Idempotent(b"k", DAY_MS, op.Remove(1, None)))
    brief = ask.Remove(id="1", idempotency_key="k", remember_for=0.5)
    assert brief.encoded(None) == encode(op.Idempotent(b"k", 500, op.Remove(1, None)))
    assert ask.Remove(id="1").encoded_on(1, None) == ask.Remove(id="1").encoded(None)
    assert asked.encoded_on(1, None) == asked.encoded(None)


def test_a_store_with_seen_has_no_cause_reason_or_revision() -> None:
    for more in ({"reason": "so"}, {"cause": "failed"}, {"if_revision": 3}):
        with pytest.raises(Refusal, match="`seen` cannot be combined"):
            encoded(ask.Store, op="store", id="1", epoch=2, seen=0, **more)
    with pytest.raises(Refusal, match="`start` needs `theme` and `key`"):
        encoded(ask.Send, op="send", id="1", name="paid", start="YQ==")


@pytest.mark.parametrize(
    ("value", "ms"),
    [
        ("2.5", 2500),
        ("1e-3", 1),
        ("5m", 300_000),
        ("1h 30 min", 5_400_000),
        ("2 days", 172_800_000),
    ],
)
def test_a_time_may_be_text_with_units(value: str, ms: int) -> None:
    found = encoded(ask.Store, op="store", id="1", repeat_after=value)
    assert found == encode(op.Store(1, None, ms))


def test_a_time_may_be_a_date() -> None:
    date = datetime.now(UTC) + timedelta(hours=1)
    assert 3_590_000 < ask.seconds_to_ms(date.isoformat()) <= 3_600_000
    assert ask.seconds_to_ms("2001-01-01T09:00Z") == 0


def test_a_date_cannot_be_combined_with_an_idempotency_key() -> None:
    """A date is sent as a delay, so a repeated request would differ from the first one."""
    begun = ask.New(theme=7, repeat_after="2030-01-31T09:00Z")
    for request in (ask.Txn(operations=[begun]), begun):
        request.idempotency_key = "a"
        with pytest.raises(Refusal, match="`repeat_after` cannot be a date"):
            request.encoded(None)
    begun.repeat_after = "2 days"
    assert begun.encoded(None) == begun.encoded(None)


@pytest.mark.parametrize("value", ["2030-01-31T09:00", "2030-01-31"])
def test_a_date_without_a_time_zone_is_refused(value: str) -> None:
    with pytest.raises(Refusal, match="has no time zone"):
        ask.seconds_to_ms(value)


@pytest.mark.parametrize(
    "value", [float("nan"), float("inf"), "inf ", "-5", "5 months", "99999999w"]
)
def test_an_invalid_time_is_refused(value: float | str) -> None:
    with pytest.raises(Refusal, match="is not a time"):
        ask.seconds_to_ms(value)

"""What nodes get of a sealed run, byte for byte.

A change of `sealing.txt` is a new format: the keyed checksums of stored runs must still match.
"""

import sys
from pathlib import Path

import msgspec
import pytest
from msgspec import Raw

from ritornello.errors import SealBroken, SecretMissing
from ritornello.functions.values import sealing
from ritornello.functions.values.secrets import Secrets
from ritornello.runs.records import Call, Raised, Record, Trouble, call_of

GOLDEN = Path(__file__).with_name("sealing.txt")
FIRST, SECOND = "fb" * 32, "02" * 32
SECRETS = Secrets([FIRST, SECOND])
SEAL = sealing.Seal(SECRETS.all[0], "pay", run="7", once="an idempotency key")
CARD = Raw(b'"visa"')

CALLS = {
    "call": Call("pay", [CARD], {"card": CARD}, parent="3", context={"tenant": "visa"}),
    "large call": Call("pay", "large:0123"),
}
RECORDS = {
    "step": Record(1, step="charge", args={"0": 5}, value=CARD),
    "amounts": Record(1, step="charge", args={"0": 5}, amounts=9, times=2),
    "variant": Record(1, step="charge", args={"0": 5}, variant=(3, 4, 1)),
    "final error": Record(1, step="charge", error=Raised(["Declined"], "visa", ["visa"])),
    "lost value": Record(1, step="charge", lost="visa is too large"),
    "published": Record(1, step="charge", published=(("card", '"visa"'), ("long", None))),
    "trouble": Record(0, trouble=Trouble("Declined: visa: no", "visa", "charge")),
    "child": Record(1, step="ship.start", cluster="", value=Raw(b'"8"')),
    "result of a child": Record(1, step="ship.result", cluster="", value=CARD),
    "step that looks like a start": Record(1, step="engine.start", value=CARD),
    "question": Record(1, step="app.ask", value=Raw(b'"Go on?"')),
    "sleep": Record(1, sleep=1_000),
}
encode = msgspec.json.encode


def test_sealed_runs_have_the_same_bytes_in_each_release(rewrite):
    sealed = {name: SEAL.call(one) for name, one in CALLS.items()}
    sealed |= {name: SEAL.record(one) for name, one in RECORDS.items()}
    text = "".join(f"{name}: {encode(one).decode()}\n" for name, one in sealed.items())
    if rewrite:
        GOLDEN.write_text(text, encoding="utf-8")
    assert text == GOLDEN.read_text(encoding="utf-8")
    assert "visa" not in text


@pytest.mark.parametrize("name", CALLS)
def test_an_opened_journal_is_as_before_and_keeps_unknown_fields(name):
    call = SEAL.call(CALLS[name])
    newer = b'{"n":1,"newer":1.10}'
    record = Record(1, sealed=SEAL.value("record", newer), at=5, worker="w")
    first, second = sealing.opened_journal(SECRETS, call, [encode(call), encode(record)])
    assert call_of(first) == CALLS[name]
    assert second == b'{"n":1,"newer":1.10,"at":5,"worker":"w"}'


def test_a_plain_call_may_contain_a_sealed_text():
    plain = Call("pay", [Raw(encode(SEAL.value("value", b"1")))])
    assert sealing.sealed_call(encode(plain)) is None


@pytest.mark.parametrize(
    ("reason", "earlier", "expected"),
    [
        ("its worker is stopping", [], "its worker is stopping"),
        ("Anna has parked it", ["Anna has parked it"], "Anna has parked it"),
        ("Anna has parked it", [], "(sealed)"),
    ],
)
def test_a_reason_stays_readable_if_it_tells_nodes_nothing_new(reason, earlier, expected):
    assert sealing.readable_reason(reason, "", earlier) == expected


def test_errors_say_what_is_wrong(monkeypatch):
    sealed, (first, second) = SEAL.value("step", b"1"), SECRETS.all
    with pytest.raises(SealBroken, match="a sealed result of pay: it is damaged"):
        SECRETS.open("pay", "result", sealed)
    for given, own in (([], "none"), ([SECOND] * 2, f"{second.id}, {second.id}")):
        with pytest.raises(SecretMissing, match=f"of pay .* {first.id}, and .* has {own}: add"):
            Secrets(given).open("pay", "step", sealed)
    with pytest.raises(TypeError, match="must be a text"):
        Secrets([b"bytes"])
    monkeypatch.setitem(sys.modules, "cryptography.exceptions", None)
    with pytest.raises(ImportError, match="install the extra `sealed`"):
        Secrets(FIRST)

"""Sealed functions behave like plain ones, in programs that have the secret."""

import json
import random
import re
from base64 import b64encode, urlsafe_b64encode
from collections import defaultdict

import pytest

from ritornello.errors import IdempotencyMismatch, RunParked, SealBroken, SecretMissing
from ritornello.sync import App
from ritornello.testing import LocalServer
from tests.sdk.functions.sealed_shop import NEW, OLD, Declined, Shop, deployed
from tests.support.markers import marker, places_in

pytestmark = pytest.mark.live


def test_readers_with_the_secret_see_values_and_others_see_steps(ritornello_server):
    with deployed(ritornello_server, OLD) as shop:
        run = shop.pay.start("visa", key="a")
        shop.advance(0)
        shop.pay.send("a", "other", "unread")
        assert run.status().last.value == "paid by visa"
        assert [one.data for one in run.status().messages] == [b'"unread"']
        run.rewind(1)
        shop.pay.send("a", "go", {"pin": 7})
        assert run.result() == ["paid by visa", {"pin": 7}]
        assert run.value("charged") == "1.5"
        assert [one.value for one in run.steps()] == ["paid by visa"] * 2 + [{"pin": 7}]
    with deployed(ritornello_server, NEW) as shop:
        run = shop.pay.get("a")
        assert [one.name for one in run.steps()] == ["charge", "charge", "go"]
        assert {one.value for one in run.steps()} == {"(sealed)"}
        with pytest.raises(SecretMissing, match=r"with the secret \w{8}, and this program has"):
            run.result()


@pytest.mark.quick
def test_the_server_gets_no_value_in_clear(ritornello_server):
    app, marks = App(secrets=OLD, errors="message"), defaultdict(marker)

    def decline() -> None:
        raise Declined(marks["final error"])

    @app.function(sealed=True, final=Declined, max_attempts=1)
    def pay(card: str, *, note: str) -> str:
        app.publish("state", marks["published"])
        app.step(lambda _: marks["step"], card)
        with pytest.raises(Declined):
            app.step(decline)
        if app.receive("go") == note:
            raise ValueError(marks["error"])
        return marks["result"]

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        failing, passing = (pay.start(marks["card"], note=marks["note"], key=one) for one in "ab")
        pay.send("a", "unread", marks["message"])
        pay.send("a", "go", marks["note"])
        pay.send("b", "go")
        with pytest.raises(RunParked, match=marks["error"]):
            failing.result()
        assert (passing.result(), failing.value("state")) == (marks["result"], marks["published"])
        stored = {one.id: repr(client.get(one.id)).encode() for one in (failing, passing)}
    assert places_in(stored, "ValueError") == [failing.id]
    assert [name for name, one in marks.items() if places_in(stored, one)] == []


@pytest.mark.parametrize(
    ("card", "text", "readable"),
    [
        ("stolen", "Declined: the card is stolen", "Declined: (sealed)"),
        ("odd", "Anna: her card is odd", "(sealed)"),
    ],
)
def test_only_the_type_of_an_error_is_readable(ritornello_server, card, text, readable):
    with deployed(ritornello_server, OLD) as shop:
        run = shop.pay.start(card)
        with pytest.raises(RunParked, match=text):
            run.result()
        assert run.status().error == text
        assert [one.error for one in shop.pay.runs()] == [readable]
        run.cancel()
        assert ("the card is stolen" in run.status().trace) == (card == "stolen")


@pytest.mark.parametrize("seed", range(4))
def test_rewinds_and_rotations_repeat_the_same_step_keys_as_in_a_plain_run(seed):
    def pattern(*, sealed: bool) -> list[int]:
        chance, keys = random.Random(seed), []
        with LocalServer() as server:
            for number in range(6):
                secrets, rate = chance.sample([OLD, NEW], 2), chance.randint(1, 3)
                with deployed(server, *secrets, sealed=sealed, charges=keys, rate=rate) as shop:
                    run = shop.pay.start("visa", key="a")
                    if number:
                        run.rewind(chance.randrange(2))
        return [keys.index(one) for one in keys]

    expected = pattern(sealed=False)
    assert 2 < len(set(expected)) < len(expected)
    assert pattern(sealed=True) == expected


def test_two_runs_with_the_same_values_share_no_checksum(ritornello_server):
    with deployed(ritornello_server, OLD) as shop, ritornello_server.sync_client() as client:
        runs = [shop.pay.start("visa"), shop.pay.start("visa")]
        shop.advance(0)
        first, second = (
            set(re.findall(rb"\b[0-9]{8,10}\b|sealed:[^\"]+", client.get(one.id).data))
            for one in runs
        )
    assert first
    assert not first & second


@pytest.mark.parametrize("lacks", ["call", "message"])
def test_a_worker_hands_back_what_it_cannot_open(ritornello_server, caplog, lacks):
    charges = []
    with deployed(ritornello_server, OLD) as shop:
        shop.pay.start("visa", key="a", after="1m")
    with deployed(ritornello_server, NEW) as shop:
        shop.pay.send("a", "go", "now")
    with deployed(ritornello_server, NEW if lacks == "call" else OLD, charges=charges) as shop:
        shop.advance("3m")
        status = shop.pay.get("a").status()
    assert (status.phase, status.failures) == ("ready", 0)
    assert status.summary.startswith("it waits for a worker that has the secret ")
    assert caplog.text.count(f"is sealed with the secret {status.summary[-8:]}") == 1
    with deployed(ritornello_server, NEW, OLD, charges=charges) as shop:
        assert shop.pay.get("a").result() == ["paid by visa", "now"]
    assert len(charges) == 2


def test_a_repeated_message_arrives_once_across_a_rotation(ritornello_server):
    for secrets in ([OLD], [OLD], [NEW, OLD]):
        with deployed(ritornello_server, *secrets) as shop:
            shop.pay.send("a", "note", 1, start=("visa",), idempotency_key="hook")
            with pytest.raises(IdempotencyMismatch):
                shop.pay.send("a", "note", 2, start=("visa",), idempotency_key="hook")
            assert len(shop.pay.get("a").status().messages) == 1


def test_a_run_stays_sealed_on_a_worker_without_the_option(ritornello_server):
    with deployed(ritornello_server, OLD) as shop:
        id = shop.pay.start("visa", after="1m").id
    with deployed(ritornello_server, OLD, sealed=False) as shop:
        shop.advance("2m")
    assert len(shop.charges) == 2
    with ritornello_server.sync_client() as client:
        assert b"by visa" not in client.get(id).data


def test_a_plain_run_of_a_sealed_function_goes_on_with_a_warning(ritornello_server, caplog):
    with deployed(ritornello_server, sealed=False) as shop:
        shop.pay.start("visa", key="a", after="1m")
    with deployed(ritornello_server, OLD) as shop:
        shop.pay.send("a", "go")
        assert shop.pay.get("a").result() == ["paid by visa", True]
    assert "run a of pay is not sealed" in caplog.text


def test_nothing_is_sent_without_a_secret(ritornello_server):
    with deployed(ritornello_server) as shop:
        with pytest.raises(SecretMissing, match="RITORNELLO_SECRETS"):
            shop.pay.start("visa")
        with pytest.raises(SecretMissing):
            shop.pay.send("a", "go", start=("visa",))
        assert not [*shop.pay.runs()]


@pytest.mark.parametrize("verb", ["start", "get", "send", "__call__"])
def test_a_plain_function_cannot_record_sealed_values(ritornello_server, verb):
    shop = Shop(OLD)

    @shop.app.function
    def order() -> None:
        getattr(shop.pay, verb)("a", *["go"] * (verb == "send"))

    with ritornello_server.run(shop.app):
        with pytest.raises(RunParked, match="give it sealed=True too"):
            order.start().result()
        assert not [*shop.pay.runs(), *shop.charges]


def test_a_value_of_another_kind_does_not_reach_the_function(ritornello_server):
    with deployed(ritornello_server, OLD) as shop, ritornello_server.sync_client() as client:
        run = shop.pay.start("visa", key="a")
        call = json.loads(client.get(run.id).chunks[0])["args"]
        client.send(run.id, "go", call)
        shop.advance(0)
        assert run.status().error.startswith(SealBroken.__name__)
        run.forget(0)
        shop.pay.send("a", "go", call)  # a user's text stays text
        assert run.result() == ["paid by visa", call]


def test_an_erasure_finds_sealed_children(ritornello_server):
    shop = Shop(OLD)
    order = shop.app.function(name="order", sealed=True)(lambda: shop.pay.start("visa").result())
    with ritornello_server.run(shop.app) as running:
        run = order.start()
        running.advance(0)
        assert len([*shop.app.runs()]) == 2
        run.erase()
        assert not [*shop.app.runs()]


def test_a_secret_can_be_written_in_several_ways(ritornello_server):
    raw = bytes.fromhex(OLD)
    with deployed(ritornello_server, OLD) as shop:
        shop.pay.send("a", "go", start=("visa",))
    usual, for_urls = b64encode(raw).decode(), urlsafe_b64encode(raw).decode().rstrip("=")
    for text in (OLD.upper(), f"\ufeff{usual}\r\n", f'"{NEW}, {for_urls},"'):
        with deployed(ritornello_server, text) as shop:
            assert shop.pay.get("a").result() == ["paid by visa", True]
    with pytest.raises(ValueError, match=r"secret 2 .* `openssl rand") as refused:
        App(secrets=[OLD, "my-password"])
    assert "my-password" not in str(refused.value)

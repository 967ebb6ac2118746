"""A sealed value is never stored in clear without a warning, whatever code the workers have."""

import random
from contextlib import closing, contextmanager, suppress

import msgspec
import pytest

from ritornello import GivenUp, Park
from ritornello.errors import BadRequest, IdempotencyMismatch, RunNotFound, RunParked, WrongPhase
from ritornello.sessions.rest_calls import remove_worker
from ritornello.sync import App
from ritornello.transport.rest import Ask
from ritornello_api.runs import sealed_messages
from tests.sdk.apps import connections_of
from tests.sdk.functions.working import WAITS
from tests.support.markers import files_in, marker, places_in
from tests.support.moves import ServerOnDisk, moves, seeds

pytestmark = pytest.mark.live


SECRET, OTHER_SECRET = "5e" * 32, "6f" * 32
PARKED = "pay would store data of a sealed run in clear"
WAYS = ("start", "start_many", "send")
OTHER_WAYS = ("in a step", "restart", "message", "result", "give up")


class Shop:
    """One deployment. `checkout` gives its card to `pay`, in the way that it is told."""

    def __init__(self, *, sealed, of_pay=None, of_checkout=None, is_async=False) -> None:
        self.app = app = App(secrets=SECRET, sealed=sealed, errors="message")

        @app.function(sealed=of_pay)
        def pay(card: str) -> str:
            return card or app.receive("card")

        @app.function
        def alarm(cause: GivenUp) -> str:
            return cause.error_text

        def checkout(card: str, way: str) -> None:
            app.sleep("1m")
            match way:
                case "start":
                    pay.start(card)
                case "start_many":
                    pay.start_many([(card,)])
                case "send":
                    pay.send("key", "card", card, start=("",))
                case "in a step":
                    app.step(lambda: pay.start(card).id)
                case "restart":
                    app.restart(card, "start")
                case "message":
                    app.step(str, app.receive("card"))
                case "result":
                    app.receive("card")
                    pay.get("key").result()
                case "give up":
                    raise Park(card)
            app.sleep("1m")  # a result would replace the journal

        async def in_a_task(card: str, way: str) -> None:
            await (
                pay.aio.send("key", "card", card, ("",)) if way == "send" else pay.aio.start(card)
            )

        @app.function(every="2m")
        def report() -> None:
            app.step(str, app.receive("card", timeout="1m"))

        function, call = (app.aio.function, in_a_task) if is_async else (app.function, checkout)
        self.checkout = function(name="checkout", sealed=of_checkout, on_give_up=alarm)(call).sync
        self.pay, self.report = pay, report


@contextmanager
def deployed(server, *, schedules=False, **options):
    shop = Shop(**options)
    with server.run(shop.app, schedules=schedules) as running:
        shop.advance = running.advance
        yield shop


def start(server, card, way, after=1, **options):
    """Start a sealed run without a worker."""
    shop = Shop(sealed=True, **options)
    with server.sync_client() as client:
        call = shop.checkout._prepare(card, way)
        chunk = msgspec.json.encode(call.definition.as_stored(call.call))
        return client.new("checkout", chunk, key="a", after=after).id


def stored(server):
    with server.sync_client() as client:
        return {one.id: repr(client.get(one.id)).encode() for one in client.list()}


@pytest.mark.parametrize(
    ("way", "is_async"), [("start_many", False), ("send", False), ("start", True)]
)
def test_old_code_leaves_a_sealed_run_to_new_code(ritornello_server, caplog, way, is_async):
    card = marker()
    start(ritornello_server, card, way, is_async=is_async)
    with deployed(ritornello_server, sealed=False, is_async=is_async) as shop:
        shop.advance("70s")
        status = shop.checkout.get("a").status()
    assert (status.summary, status.failures) == (WAITS, 0)
    with deployed(ritornello_server, sealed=True, is_async=is_async) as shop:
        shop.advance("10s")
        assert [shop.pay.get(id=one.id).result() for one in shop.pay.runs()] == [card]
    assert places_in(stored(ritornello_server), card) == []
    assert [one.message for one in caplog.records] == [
        "sealed runs of checkout wait for a worker whose code has sealed=True for checkout"
    ]


def test_a_run_waits_while_new_code_is_live_and_is_parked_after_a_rollback(ritornello_server):
    declaration = {"parameters": [], "attempts": 1, "keep_ms": 0, "sealed": True}
    with (
        deployed(ritornello_server, sealed=False) as shop,
        ritornello_server.sync_client() as client,
    ):
        ask = Ask("PUT", "/v1/workers/busy", fields={"functions": {"checkout": declaration}})
        client._core.rest(ask, dict, 10).result()
        start(ritornello_server, "visa", "start")
        shop.advance("70s")
        assert not [*shop.pay.runs()]
        client._core.rest(remove_worker("busy"), dict, 10).result()
        with pytest.raises(RunParked, match=PARKED):
            shop.checkout.get("a").result()
    with deployed(ritornello_server, sealed=False, of_pay=False) as shop:
        shop.checkout.get("a").unpark()
        shop.checkout.get("a").result()


def test_a_run_is_parked_when_the_cluster_has_forgotten_the_seal(ritornello_server):
    start(ritornello_server, "visa", "start", after=86_400 - 80)
    with ritornello_server.sync_client() as client:
        for number in range(10):
            declared = {"parameters": [], "attempts": 1, "keep_ms": number, "sealed": not number}
            ask = Ask("PUT", "/v1/workers/gone", fields={"functions": {"checkout": declared}})
            client._core.rest(ask, dict, 10).result()
            client._core.rest(remove_worker("gone"), dict, 10).result()
    with deployed(ritornello_server, sealed=False) as shop:
        shop.advance(86_400 - 10)
        assert shop.checkout.get("a").status().summary == WAITS
        with pytest.raises(RunParked, match=PARKED):
            shop.checkout.get("a").result(timeout="2m")


@pytest.mark.parametrize("way", [*WAYS, "in a step"])
def test_a_sealed_run_is_parked_before_it_gives_data_to_a_plain_function(ritornello_server, way):
    card = marker()
    with deployed(ritornello_server, sealed=False, of_checkout=True) as shop:
        run = shop.checkout.start(card, way, key="a")
        with pytest.raises(RunParked, match=PARKED):
            run.result()
        assert PARKED.encode() in stored(ritornello_server)[run.id]
    with deployed(ritornello_server, sealed=True) as shop:
        shop.checkout.get("a").unpark()
        shop.checkout.get("a").result()
        assert [shop.pay.get(id=one.id).result() for one in shop.pay.runs()] == [card]
    assert places_in(stored(ritornello_server), card) == []


def test_a_function_can_stay_plain_in_a_sealed_app(ritornello_server):
    card = marker()
    with deployed(ritornello_server, sealed=True, of_pay=False) as shop:
        shop.checkout.start(card, "start").result()
        assert places_in(stored(ritornello_server), card) == [one.id for one in shop.pay.runs()]
    with pytest.raises(TypeError, match="True or False"):
        App(sealed="false")


def test_a_sealed_run_warns_of_a_message_in_clear(ritornello_server, caplog, monkeypatch):
    run = start(ritornello_server, "", "message")
    with (
        deployed(ritornello_server, sealed=True) as shop,
        ritornello_server.sync_client() as client,
    ):
        with pytest.raises(BadRequest, match="the run is sealed"):
            client.send(run, "card", '"visa"')
        # A node that is behind does not know the run yet.
        monkeypatch.setattr(sealed_messages, "is_sealed_run", lambda _: False)
        client.send(run, "card", '"visa"')
        shop.advance("70s")
    assert "a message that is stored in clear" in caplog.text


@contextmanager
def old_caller(server, secrets):
    """The function `checkout`, in a program without a worker and without `sealed=True`."""
    app = App(server.url, secrets=secrets)
    with closing(connections_of(app)):
        yield app.function(name="checkout")(lambda card, way: (card, way))


def test_old_code_seals_a_message_with_the_secret_of_the_run(ritornello_server, caplog):
    card = marker()
    start(ritornello_server, "", "message")
    with old_caller(ritornello_server, [OTHER_SECRET, SECRET]) as checkout:
        checkout.get("a").send("card", card)
        checkout.send("a", "unread", card, start=(card, ""))
        checkout.send("a", "unread", card, idempotency_key="once")
        assert places_in(stored(ritornello_server), card) == []
        with deployed(ritornello_server, sealed=True) as shop:
            shop.advance("70s")
            assert card in [one.value for one in shop.checkout.get("a").steps()]
        for _ in range(2):  # to a missing run, and to a plain one
            checkout.send("plain", "card", card, start=("", ""))
        assert b"sealed" not in stored(ritornello_server)[checkout.get("plain").id]
    assert not caplog.records


def test_old_code_can_repeat_a_message(ritornello_server):
    start(ritornello_server, "", "message")
    with old_caller(ritornello_server, SECRET) as checkout:
        checkout.send("a", "card", "visa", idempotency_key="once")
    with old_caller(ritornello_server, SECRET) as checkout:
        checkout.send("a", "card", "visa", idempotency_key="once")
        assert len(checkout.get("a").status().messages) == 1
        with pytest.raises(IdempotencyMismatch):
            checkout.send("a", "card", "amex", idempotency_key="once")
        checkout.get("a").cancel()
        checkout.send("a", "card", "visa", idempotency_key="once")


@pytest.mark.parametrize(("secrets", "size"), [("", 1), (OTHER_SECRET, 1), (SECRET, 900_000)])
def test_a_message_that_a_caller_cannot_seal_is_refused(ritornello_server, secrets, size):
    start(ritornello_server, "", "message")
    with old_caller(ritornello_server, secrets) as checkout:
        checkout.send("plain", "card", "visa", start=("", ""))
        checkout.send("a", "without a value")
        with pytest.raises(BadRequest, match="the run is sealed"):
            checkout.send("a", "unread", "4" * size)
        with pytest.raises(BadRequest, match="the run is sealed"):
            checkout.send("a", "without a value", start=("4" * size, ""))


def test_a_plain_run_warns_of_a_sealed_result(ritornello_server, caplog):
    with deployed(ritornello_server, sealed=True) as shop:
        shop.pay.start("visa", key="key").result()
    with deployed(ritornello_server, sealed=False) as shop:
        shop.checkout.send("a", "card", start=("", "result"))
        shop.checkout.get("a").result()
    assert "a run of checkout that is not sealed gets a sealed value of another run" in caplog.text


@seeds(16)
def test_no_move_stores_a_sealed_value_in_clear_without_a_warning(tmp_path, caplog, seed):
    """The new release seals its functions. All files count, also backups and earlier disks."""
    chance, card = random.Random(seed), marker()
    way = (*WAYS, *OTHER_WAYS)[seed % 8]
    with ServerOnDisk(tmp_path, chance) as server:
        if way not in {"message", "result"}:
            start(server, card, way)
        for move in moves(chance):
            server.make(move)
            is_sealed = server.place.is_new and chance.random() < 0.8  # or an old worker is left
            with deployed(server, sealed=is_sealed, schedules=seed % 3 == 0) as shop:
                if not [*shop.checkout.runs()]:
                    shop.checkout.start("", way, key="a")
                if is_sealed and way == "result":
                    shop.pay.start(card, key="key")
                with suppress(BadRequest, RunNotFound, WrongPhase):
                    if is_sealed:
                        shop.checkout.send("a", "card", card)
                        shop.report.send("schedule", "card", card)
                    elif way in WAYS:  # old code sends to a sealed run
                        shop.checkout.send("a", "unread", card)
                for _ in range(chance.randrange(3)):
                    shop.advance("35s")
            files = files_in(tmp_path)
            assert places_in(files, "checkout")
            assert "in clear" in caplog.text or not places_in(files, card)

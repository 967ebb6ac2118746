"""A start returns the job of its key only if the input is equal, and that job is not parked."""

import json
import random
import urllib.error
import urllib.request
from dataclasses import make_dataclass

import pytest

import ritornello.sync
from ritornello import Park
from ritornello.errors import KeyConflict, RunParked
from ritornello.functions.calling import creation
from tests.sdk.cli.commands import Shell
from tests.suite.tiers import slow_except

pytestmark = pytest.mark.live

SECRET = "00" * 32


def outcome_of(start):
    try:
        return "created" if start() else "repeat"
    except KeyConflict:
        return "conflict"


class Shop:
    """A handler and a function that do what `plan` says, and each way to start them."""

    def __init__(self, server, **options):
        self.app = app = ritornello.sync.App(**options)
        self.url = server.url
        self.plan = "return"
        self.paid = []

        @app.handler("job")
        def job(session, cents: int):
            if self.plan == "park":
                session.replace("0")
                return Park("an outage")
            return self.paid.append(cents)

        @app.function(history="summary")
        def run(cents: int) -> None:
            if app.step(lambda: self.plan) == "park":
                if cents:
                    app.restart(0)
                raise Park("an outage")
            app.step(self.paid.append, cents)

        @app.function
        def in_step(name: str, cents: int) -> str:
            start = self.starts(name)["one"]
            return app.step(lambda: outcome_of(lambda: start(cents)))

        self.job, self.run, self.in_step = job, run, in_step

    def starts(self, name):
        if name == "job":
            return {
                "one": lambda cents: self.job.new(cents, key="k").created,
                "many": lambda cents: self.job.new_many({"k": cents})[0].created,
            }
        return {
            "one": lambda cents: self.run.start(cents, key="k").created,
            "keyword": lambda cents: self.run.start(cents=cents, key="k").created,
            "many": lambda cents: self.run.start_many({"k": (cents,)})[0].created,
            "http": self.over_http,
            "cli": self.in_shell,
        }

    def over_http(self, cents):
        body = json.dumps({"key": "k", "args": [cents]}, indent=1).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{self.url}/v1/functions/run/runs", body, headers)  # noqa: S310
        try:
            with urllib.request.urlopen(request) as response:  # noqa: S310
                return response.status == 201
        except urllib.error.HTTPError as error:
            with error:
                problem = json.load(error)
        assert problem["code"] == "key_conflict"
        raise KeyConflict(problem)

    def in_shell(self, cents):
        answer = Shell(self.url)("runs", "start", "run", str(cents), "--key", "k")
        if "has this key, and" in answer.errors:
            raise KeyConflict({})
        assert not answer.errors
        return "already exists" not in answer.out


@pytest.mark.quick
@pytest.mark.parametrize("name", ["job", "run"])
@pytest.mark.parametrize("seed", slow_except(range(6), 0))
def test_generated_starts_have_the_outcome_of_the_rule(ritornello_server, name, seed):
    choose = random.Random(seed).choice
    shop = Shop(ritornello_server)
    starts = shop.starts(name)
    holder = None  # its input
    phase = None
    expected_payments = []

    with ritornello_server.run(shop.app) as running:
        for _ in range(12):
            way = choose([*starts, "step"] if holder else [*starts])
            cents = choose([100, 100, 900])
            expected = "repeat" if cents == holder and phase != "parked" else "conflict"
            shop.plan = choose(["return", "park"])
            if way == "step":
                outcome = shop.in_step.start(name, cents).result()
            else:
                outcome = outcome_of(lambda way=way, cents=cents: starts[way](cents))
            assert outcome == (expected if holder else "created"), (way, phase)

            running.advance(0)
            if holder is None:
                holder = cents
                phase = "parked" if shop.plan == "park" else "done"
                expected_payments += [cents] * (phase == "done")
            if choose([True, False, False]):
                shop.app.client().remove((name, "k"))
                holder = None
        if holder:
            assert shop.app.client().get((name, "k")).phase == phase
    assert shop.paid == expected_payments


@pytest.mark.parametrize("name", ["job", "run"])
def test_a_parked_job_names_the_way_out(ritornello_server, name):
    shop = Shop(ritornello_server)
    start = shop.job.new if name == "job" else shop.run.start
    shop.plan = "park"
    with ritornello_server.run(shop.app):
        with pytest.raises(RunParked):
            start(7, key="k").result()
        with pytest.raises(KeyConflict, match="Unpark or cancel it") as caught:
            start(7, key="k")
        assert caught.value.phase == "parked"
        assert not start(8, key="k", on_conflict="return_existing").created


def test_a_changed_class_does_not_let_another_payload_pass(ritornello_server):
    fields = [("cents", int)]
    for cents, outcome in [(100, "created"), (900, "conflict")]:
        kind = make_dataclass("Payment", fields)
        app = ritornello.sync.App()
        pay = app.handler("pay", payload=kind)(lambda _session, _payment: None)
        with ritornello_server.run(app) as running:
            assert outcome_of(lambda: pay.new(kind(cents), key="k").created) == outcome  # noqa: B023
            running.advance(0)
        fields.append(("note", str, ""))


def test_a_job_without_a_checksum_is_no_repeat(ritornello_server):
    shop = Shop(ritornello_server)
    with ritornello_server.run(shop.app):
        shop.app.client().new("job", "7", key="bare", after="1h")
        with pytest.raises(KeyConflict, match="cannot be compared"):
            shop.job.new(7, key="bare")

        with shop.app.client().txn() as txn:
            txn.new(shop.job, 7, key="typed", after="1h")
        assert not shop.job.new(7, key="typed").created


def test_a_run_that_a_message_has_begun_is_compared(ritornello_server):
    app = ritornello.sync.App()

    @app.function
    def run(_cents: int) -> None:
        app.receive("hello")

    shop = Shop(ritornello_server)
    with ritornello_server.run(app):
        run.send("k", "hello", start=(100,))
        run.get("k").result()
        for start in (shop.over_http, lambda cents: run.start(cents, key="k").created):
            assert outcome_of(lambda: start(100)) == "repeat"  # noqa: B023
            assert outcome_of(lambda: start(900)) == "conflict"  # noqa: B023


def test_sealed_and_large_arguments_are_compared(ritornello_server, tmp_path):
    app = ritornello.sync.App(secrets=[SECRET], large_values=tmp_path)
    plain = app.function(name="plain")(lambda _text: None)
    sealed = app.function(name="sealed", sealed=True)(lambda _text: None)
    with ritornello_server.run(app):
        for function in (plain, sealed):
            for key, text in [("small", "pin"), ("large", "x" * 2**21)]:
                function.start(text, key=key).result()
                assert not function.start(text, key=key).created
                with pytest.raises(KeyConflict, match="other input"):
                    function.start(text + "!", key=key)

        # A node cannot test a guess.
        checksums = {app.client().get((name, "small")).checksum for name in ("plain", "sealed")}
        assert len(checksums) == 2


@pytest.mark.parametrize("way", ["one", "many"])
def test_a_job_that_ends_before_it_is_compared_does_not_swallow_the_start(
    ritornello_server, monkeypatch, way
):
    shop = Shop(ritornello_server)
    read_all = creation.read_all

    async def late(targets):
        monkeypatch.setattr(creation, "read_all", read_all)
        shop.app.client().remove(("job", "k"))
        return await read_all(targets)

    with ritornello_server.run(shop.app) as running:
        shop.job.new(100, key="k", after="1h")
        monkeypatch.setattr(creation, "read_all", late)
        assert shop.starts("job")[way](900)
        running.advance(0)
    assert shop.paid == [900]

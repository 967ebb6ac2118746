"""Any program can send a run any bytes. Runs, views and repairs survive them."""

import json
from copy import copy
from dataclasses import dataclass
from datetime import date
from typing import Any

import pydantic
import pytest

import ritornello.sync
from ritornello.errors import InvalidMessage, RunParked, WrongPhase
from ritornello.testing import LocalServer
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live


def nested(depth: int) -> Any:
    found: list[Any] = []
    for _ in range(depth - 1):
        found = [found]
    return found


def command(server: LocalServer, line: str) -> str:
    done = Shell(server.url)(*line.split())
    assert done.status == 0, done.errors
    return done.out


def test_a_message_has_up_to_500_levels(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def listen() -> list[bool]:
        return [app.receive("news") == one for one in fine]

    fine = [nested(500), [[]] * 1000, ["[" * 1000], ['\\"' + "[" * 1000], ["\\", "{" * 1000]]
    with ritornello_server.run(app):
        run = listen.start(key="a")
        for depth in (501, 1000, 10_000):
            with pytest.raises(TypeError, match="nested too deeply"):
                listen.send("a", "news", nested(depth))
        for one in fine:
            listen.send("a", "news", one)
        assert all(run.result())


@pytest.mark.parametrize("data", ["[" * 1000, '{"a":' * 5000 + "1" + "}" * 5000], ids=len)
def test_a_run_with_a_deeper_message_can_be_shown_and_repaired(
    ritornello_server: LocalServer, data: str
) -> None:
    app = ritornello.sync.App()

    @app.function(max_attempts=1)
    def listen() -> Any:
        app.step(str, 1)
        return app.receive("news")

    with ritornello_server.run(app) as running, ritornello_server.sync_client() as client:
        run = listen.start(key="a")
        for name in ("news", "other", "ritornello.question"):
            client.send(run.id, name, data)
        for repair in ("rewind --parked listen --to 1 --yes", "forget listen/a 0 --unpark"):
            with pytest.raises(RunParked, match="message 0, named news, is nested too deeply"):
                run.result()
            assert "message 0" in command(ritornello_server, "runs show listen/a")
            shown = json.loads(command(ritornello_server, "--json runs show listen/a"))
            assert shown["steps"][1]["value"] == data
            command(ritornello_server, f"runs {repair}")
            running.advance(0)
        listen.send("a", "news", 7)
        assert run.result() == 7


async def test_a_function_gets_other_bytes_or_can_catch_the_error(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function(keep_steps=True)
    async def listen() -> list[str]:
        found = []
        for _ in range(3):
            try:
                found.append(type(await app.receive("news")).__name__)
            except InvalidMessage as error:
                found.append(error.code)
        return found

    async with ritornello_server.run(app), ritornello_server.client() as client:
        run = await listen.start()
        for data in (b'"\xff"', "see " + "[" * 1000, " " + "[" * 1000):
            await client.send(run.id, "news", data)
        assert await run.result() == ["bytes", "str", "invalid_message"]
        assert len(await run.steps()) == 3


@pytest.mark.parametrize(
    ("data", "kind", "expected"),
    [
        (b'\xef\xbb\xbf{"paid": 7}\r\n', Any, {"paid": 7}),
        (b"\xef\xbb\xbfyes", str, "yes"),
        pytest.param(b"\xef\xbb\xbf" + b"[" * 5000, Any, "invalid_message", id="deep"),
        ("Müller".encode("cp1252"), str, "invalid_message"),
        ("Müller".encode("cp1252"), bytes | None, b"M\xfcller"),
    ],
)
def test_a_file_from_windows_is_read_or_refused(
    ritornello_server: LocalServer, data: bytes, kind: Any, expected: object
) -> None:
    app = ritornello.sync.App()

    @app.function
    def listen() -> str:
        try:
            return repr(app.receive("news", type=kind))
        except InvalidMessage as error:
            return repr(error.code)

    with ritornello_server.run(app), ritornello_server.sync_client() as client:
        run = listen.start()
        client.send(run.id, "news", data)
        assert run.result() == repr(expected)


@dataclass
class Payment:
    cents: int
    day: date


class PaymentModel(pydantic.BaseModel):
    cents: int
    day: date


@pytest.mark.parametrize("kind", [Payment, PaymentModel])
def test_objects_arrive_as_their_type(ritornello_server: LocalServer, kind: Any) -> None:
    app = ritornello.sync.App()
    payment = kind(cents=999, day=date(2030, 1, 31))

    @app.function
    def ship() -> bool:
        one = app.receive("paid", type=kind)
        return app.receive("paid", type=dict[str, list[kind]]) == {"all": [one]} and one == payment

    @app.function
    def pay() -> None:
        ship.send("order", "paid", {"all": [payment]})

    with ritornello_server.run(app):
        run = ship.start(key="order")
        with pytest.raises(TypeError, match=r"Expected `int`.*cents"):
            run.send("paid", Payment("many", payment.day))
        with pytest.raises(TypeError, match=r"at \$\[1\]: date .* put it into a dataclass"):
            run.send("paid", [payment, payment.day])
        run.send("paid", payment)
        pay.start()
        assert run.result()


def test_a_message_to_an_ended_run_names_it(ritornello_server: LocalServer) -> None:
    app = ritornello.sync.App()

    @app.function
    def ship() -> None: ...

    with ritornello_server.run(app):
        run = ship.start(key="order")
        run.result()
        with pytest.raises(WrongPhase, match=r"order of ship has returned.*start=") as raised:
            ship.send("order", "paid")
    assert "order of ship" in repr(raised.value)
    assert str(copy(raised.value)) == str(raised.value)
    errors = Shell(ritornello_server.url)("runs", "send", run.id, "paid").errors
    assert f"run {run.id} of ship, with the key 'order'" in errors

"""The context that hooks carry from a start to its run."""

from itertools import count

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import IdempotencyMismatch, SessionNotFound
from tests.sdk.apps import connections_of

pytestmark = pytest.mark.live


class Carrying(ritornello.Hooks):
    def __init__(self, carry) -> None:
        self._carry = carry

    def carry(self):
        return self._carry()


def numbering() -> Carrying:
    numbers = count(1)
    return Carrying(lambda: {"request": str(next(numbers))})


def request() -> str:
    return ritornello.current_run().context["request"]


def test_each_way_to_start_carries_the_context_once(ritornello_server):
    app = ritornello.sync.App(hooks=[numbering()])

    @app.function
    def child() -> str:
        return request()

    @app.function
    def parent() -> list[str | None]:
        run = child.start()
        app.sleep("1h")
        return [request(), run.result(), ritornello.current_run().group]

    with ritornello_server.run(app):
        assert parent.options(group="acme").start().result() == ["1", "2", "acme"]
        assert [one.result() for one in child.start_many([(), ()])] == ["3", "3"]
        child.send("a", "hello", start=())
        assert child.get("a").result() == "4"
    assert child._prepare().call.context == {"request": "5"}


async def test_the_context_outlasts_large_arguments_restarts_and_rewinds(
    ritornello_server, tmp_path
):
    app = ritornello.App(hooks=[numbering()], large_values=tmp_path)
    seen = []

    @app.function
    async def job(text: str) -> None:
        await app.step(lambda: seen.append((text[0], request())))
        if text[0] == "a":
            app.restart("b" * len(text))
        await app.receive("never")

    async with ritornello_server.run(app) as running:
        run = await job.start("a" * 1_000_001)
        await running.advance(0)
        await run.rewind(0)
        await running.advance(0)
    assert seen == [("a", "1"), ("b", "1"), ("b", "1")]


def test_hooks_hide_neither_a_repeated_message_nor_a_reused_key(ritornello_server):
    app = ritornello.sync.App(hooks=[numbering()])

    @app.function
    def chat() -> list:
        context = dict(ritornello.current_run().context)
        return [context, app.receive("said"), app.receive("said", timeout="1h")]

    with ritornello_server.run(app):
        for _ in range(2):
            chat.send("ann", "said", "hello", start=(), idempotency_key="hook-1")
        with pytest.raises(IdempotencyMismatch):
            chat.send("ann", "said", "other", start=(), idempotency_key="hook-1")
        assert chat.get("ann").result() == [{}, "hello", None]


def test_a_time_in_the_context_does_not_change_how_steps_are_recognised(run_to_end_sync):
    app = ritornello.sync.App(hooks=[Carrying(lambda: {"day": "2030-01-01"})])
    today = iter(["2030-01-01", "2030-01-02"])

    @app.function(max_attempts=1)
    def job() -> str:
        found = app.step(str, next(today))
        app.sleep("1d")
        return found

    assert run_to_end_sync(app, job) == "2030-01-01"


def test_a_context_that_cannot_be_carried_is_refused_before_the_start(ritornello_server):
    cases = {
        "shorten 'baggage'": {"user": "ann", "baggage": "é" * 8_200},
        "'user' is int": {"user": 7},
        "must return a dict": None,
    }
    app = ritornello.sync.App(ritornello_server.url, hooks=[Carrying(lambda: cases[cure])])
    job = app.function(name="job")(lambda: None)
    for cure in cases:
        with pytest.raises((TypeError, ValueError), match=cure):
            job.start(key="a")
    with pytest.raises(SessionNotFound):
        job.get("a")
    connections_of(app).close()

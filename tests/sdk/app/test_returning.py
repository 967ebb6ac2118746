"""A handler that returns is done, and its value is the result."""

import asyncio
import importlib
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any, Literal
from unittest.mock import AsyncMock

import pydantic
import pytest

import ritornello
import ritornello.sync
from ritornello import Finish, Later, Remove, Store, Verdict, WorkerOptions
from ritornello.errors import RunParked, SessionNotFound

pytestmark = pytest.mark.live


@dataclass
class Label:
    price: Decimal


@pytest.fixture
def app():
    return ritornello.sync.App()


@pytest.fixture
def handle_one(app, ritornello_server):
    """Handles a new session of the theme `job`, and returns it. None if it was removed."""

    def handle_one(**fields):
        with ritornello_server.run(app) as running:
            created = app.client().new("job", after=0, **fields)
            running.advance(0)
            try:
                return app.client().get(created.id)
            except SessionNotFound:
                return None

    return handle_one


@pytest.mark.parametrize(
    ("returned", "key", "keep", "kept"),
    [
        (None, None, None, None),
        (None, "a", None, (b"null", 24)),
        (None, None, "2h", (b"null", 2)),
        (None, "a", 0, None),
        ("sent", None, None, (b'"sent"', 24)),
        (False, None, "2h", (b"false", 2)),
        (Label(Decimal("1.10")), None, None, (b'{"price":"1.10"}', 24)),
        (Finish("raw"), None, None, (b"raw", 24)),
        (Finish("raw"), None, "2h", (b"raw", 2)),
        (Finish("raw", keep="3h"), None, "2h", (b"raw", 3)),
        (Remove(), "a", "2h", None),
    ],
    ids=repr,
)
def test_what_is_kept_and_for_how_many_hours(app, ritornello_server, returned, key, keep, kept):
    app.handler("job", keep=keep)(lambda _: returned)
    with ritornello_server.run(app) as running:
        created = app.client().new("job", key=key, after=0)
        running.advance(0)
        if kept is not None:
            result, hours = kept
            running.advance(hours * 3600 - 600)
            assert app.client().get(created.id).data == result
            running.advance(1200)
        with pytest.raises(SessionNotFound):
            app.client().get(created.id)


@pytest.mark.parametrize("batch", [None, 2])
@pytest.mark.parametrize(
    "returned",
    [object(), Remove, ValueError("private"), float("nan"), "private" * 200_000],
    ids=lambda value: type(value).__name__,
)
def test_a_result_that_cannot_be_stored_parks_the_job(app, handle_one, caplog, returned, batch):
    app.handler("job", batch=batch)(lambda _: [returned] if batch else returned)
    view = handle_one()
    assert (view.phase, view.attempts) == ("parked", 1)
    assert view.history[-1].reason.startswith("its result")
    assert "private" not in view.history[-1].reason
    assert [record.code for record in caplog.records] == ["result_invalid"]


class Account(pydantic.BaseModel):
    plan: str


@pytest.mark.parametrize(
    ("kind", "returned", "fault"),
    [
        (Account, {"token": "private"}, "plan is missing"),
        (Literal["ok"], "private", "it is invalid"),
        (dict[str, Label], {"private": {"price": "private"}}, "[].price is invalid"),
        (Any, {"private@example.org": date.min}, "at $[]: date comes back as text"),
        (Any, {"private": {4111: 1}}, "at $[]: int comes back as text"),
        (Any, {"private]: .private": object()}, "values of type object cannot be stored"),
        (dict[str, float], {"private": float("inf")}, "at $[]: JSON has no inf"),
    ],
)
def test_the_reason_for_a_bad_result_has_no_data(app, ritornello_server, kind, returned, fault):
    @app.handler("job")
    def job(_session, _number: int) -> kind:
        return returned

    @app.function
    def function() -> kind:
        return returned

    def step() -> kind:
        return returned

    @app.function
    def with_step() -> None:
        app.step(step)

    with ritornello_server.run(app):
        for started in (job.new(1), function.start(), with_step.start()):
            with pytest.raises(RunParked):
                started.result()
            reason = app.client().get(started.id).history[-1].reason
            assert fault in reason
            assert "private" not in reason
            assert "4111" not in reason


@pytest.mark.parametrize(
    "write",
    [
        lambda _app, session, value: session.append(value),
        lambda _app, session, value: session.replace(value),
        lambda _app, _session, value: Store(state=value),
        lambda _app, _session, value: Finish(value),
        lambda app, _session, value: app.publish("status", value),
    ],
    ids=["append", "replace", "state", "Finish", "publish"],
)
def test_the_reason_for_a_refused_value_has_no_data(app, handle_one, write):
    @app.handler("job", max_attempts=1)
    def job(session, _payload: dict):
        return write(app, session, {"private": object()})

    view = handle_one(data={})
    assert view.phase == "parked"
    assert "private" not in repr(view)


@pytest.mark.parametrize(("price", "phase"), [(Decimal(1), "done"), ("free", "parked")])
@pytest.mark.parametrize("batch", [None, 2])
def test_a_result_must_fit_the_annotation_without_its_verdicts(
    app, handle_one, price, phase, batch
):
    def label(_session) -> Label | Verdict | None:
        return Label(price)

    def labels(_sessions) -> list[Label | Later | Store] | Remove:
        return [Label(price)]

    app.handler("job", batch=batch)(labels if batch else label)
    assert handle_one().phase == phase


@pytest.mark.parametrize(
    ("annotation", "batch", "phase"),
    [
        (str, None, "parked"),
        (Label | Verdict, None, "parked"),
        (list[Label], 2, "parked"),
        (str | None, None, "done"),
        (Verdict, None, "done"),
        (Any, None, "done"),
        (list[Label] | None, 2, "done"),
        (list[Verdict], 2, "done"),
    ],
    ids=str,
)
def test_none_must_fit_the_annotation_too(app, handle_one, annotation, batch, phase):
    def forget(_session) -> annotation: ...

    app.handler("job", batch=batch)(forget)
    assert handle_one(key="a").phase == phase


def test_the_advice_for_a_dropped_later_is_to_raise_it(app, handle_one, caplog):
    @app.handler("job")
    def forget(_session):
        Later("1m")

    assert handle_one().phase == "parked"
    assert "Raise or return the Later" in caplog.text


def test_an_annotation_may_be_only_for_type_checkers(app, handle_one):
    @app.handler("job")
    def count(_session) -> Undefined:  # noqa: F821
        return 3

    assert handle_one().data == b"3"


@pytest.mark.parametrize("result", [Label(Decimal("19.90")), Decimal("19.90")], ids=repr)
def test_a_result_of_an_unknown_type_is_kept_but_not_guessed(app, ritornello_server, result):
    @app.handler("job")
    def price(_session, item: str) -> Hidden | None:  # noqa: F821
        return result if item == "known" else None

    with ritornello_server.run(app):
        assert price.new("unknown", key="unknown").result() is None
        with pytest.raises(TypeError, match=r"annotation of price.*'Hidden'.*`lazy import`"):
            price.new("known", key="known").result()

    @ritornello.sync.App(ritornello_server.url).handler("job")
    def fixed(_session, _item: str) -> type(result): ...

    assert fixed.get("known").result() == result


def test_a_verdict_needs_no_readable_annotation(app, handle_one):
    @app.handler("job")
    def finish(_session) -> HiddenVerdict:  # noqa: F821
        return Finish("done")

    assert handle_one().data == b"done"


def test_a_returned_later_backs_off(app, handle_one):
    app.handler("job")(lambda _: Later("1h"))
    view = handle_one()
    assert (view.phase, view.history[-1].cause) == ("stored", "shutdown")


def test_verdicts_for_other_sessions_and_constants_are_not_dropped(
    app, handle_one, tmp_path, monkeypatch
):
    (tmp_path / "retry_rules.py").write_text(
        "from ritornello import *\nALL = Store(1), Park(), Finish(), Later(1)"
    )
    monkeypatch.syspath_prepend(tmp_path)

    @app.handler("job")
    def hold_others(_session):
        importlib.import_module("retry_rules")
        app.client().new("other").store("1h")
        app.client().new("other").park()

    assert handle_one() is None


def test_a_message_begins_the_next_conversation_after_a_return(app, ritornello_server):
    received = []

    @app.handler("cart")
    def cart(session):
        received.extend(message.name for message in session.receive())

    with ritornello_server.run(app) as running:
        for name in ("first", "second"):
            app.client().send(("cart", "ada"), name, start=b"")
            running.advance(0)
    assert received == ["first", "second"]


def test_only_the_session_that_drops_a_verdict_is_parked_in_a_batch(app, ritornello_server):
    @app.handler("job", batch=8, repeat_ms=0)
    def insert(sessions):
        for session in sessions:
            if session.key == "3":
                Store("1h")

    with ritornello_server.run(app) as running:
        with app.client().txn() as txn:
            for number in range(8):
                txn.new("job", key=str(number))
        running.advance("1h")
        phases = [app.client().get(("job", str(number))).phase for number in range(8)]
    assert phases == ["done"] * 3 + ["parked"] + ["done"] * 4


@pytest.mark.parametrize(
    "verb", ["store", "park", "remove", "append", "replace", "touch", "reset_failures"]
)
async def test_a_write_without_await_fails_the_attempt(ritornello_server, verb):
    args = ["paid"] if verb in {"append", "replace"} else []
    async with ritornello.Client(ritornello_server.url) as client:
        worker = ritornello.Worker(client)

        @worker.handler("job")
        async def forget(session):
            worker.stop()
            getattr(session, verb)(*args)

        created = await client.new("job", after=0)
        await worker.run()
        last = (await client.get(created.id)).history[-1]
    assert last.cause == "failed"
    assert last.reason == f"the handler has not awaited session.{verb}(...)"


@pytest.mark.parametrize("batch", [None, 2])
async def test_a_handler_that_catches_its_workers_stop_is_not_done(ritornello_server, batch):
    app = ritornello.App(ritornello_server.url)

    @app.handler("job", batch=batch)
    async def wait(_session):
        worker.stop()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    worker = app.worker(options=WorkerOptions(grace_s=0))
    async with ritornello.Client(ritornello_server.url) as client:
        created = await client.new("job", key="a", after=0)
        await worker.run()
        view = await client.get(created.id)
    assert (view.phase, view.history[-1].cause) == ("ready", "shutdown")


def test_the_verdicts_of_a_mocked_session_can_be_awaited():
    session = AsyncMock(spec=ritornello.Session)
    asyncio.run(session.store(60))
    session.store.assert_awaited_once_with(60)


def test_a_middleware_that_returns_nothing_fails_the_attempt(ritornello_server, caplog):
    verdicts = []
    with ritornello.sync.Client(ritornello_server.url) as client:
        worker = ritornello.sync.Worker(client)
        worker.handler("job")(lambda _: worker.stop())
        worker.middleware(lambda session, handle: verdicts.append(handle(session)))
        created = client.new("job", after=0)
        worker.run()
        assert client.get(created.id).history[-1].cause == "failed"
    assert verdicts == [Remove()]
    assert "a middleware must return" in caplog.text


@pytest.mark.parametrize(("after", "phase", "pages"), [(0, "done", 3), (None, "parked", 1)])
def test_a_paging_handler_never_waits_for_a_message(app, handle_one, after, phase, pages):
    calls = []

    @app.handler("job")
    def crawl(_session, page: int):
        calls.append(page)
        return Store(state=page + 1, after=after) if page < 3 else "crawled"

    view = handle_one(data="1")
    assert (view.phase, len(calls)) == (phase, pages)
    assert phase == "done" or "pass after=0" in view.history[-1].reason

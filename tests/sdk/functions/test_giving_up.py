"""`on_give_up` starts a function once for each time that a run gives up."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello import GivenUp, Park
from ritornello.errors import RunParked
from ritornello.testing import LocalServer
from tests.sdk.functions.working import until, working
from tests.support import waiting

pytestmark = pytest.mark.live


def listening(app: ritornello.App) -> tuple[Any, list[GivenUp]]:
    heard: list[GivenUp] = []

    @app.function
    async def notify(run: GivenUp) -> None:
        await app.step(heard.append, run)

    return notify, heard


def charge(error: Exception) -> None:
    raise error


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (KeyError("card"), ("KeyError", "'card'", "charge", 3)),
        (ValueError("no funds\nat all"), ("ValueError", "no funds", "", 1)),
        (Park("ask \udc80" + "x" * 999), ("", "ask ?" + "x" * 251, "", 0)),
        (None, ("", "it has not ended within its deadline of 1d", "", 0)),
    ],
)
async def test_each_giving_up_starts_the_function_with_its_cause(
    ritornello_server: LocalServer, error: Exception | None, cause: tuple[str, str, str, int]
) -> None:
    app = ritornello.App(errors="message")
    notify, heard = listening(app)

    @app.function(max_attempts=3, final=ValueError, deadline="1d", on_give_up=notify)
    async def pay() -> None:
        await (app.sleep("2d") if error is None else app.step(charge, error))

    async with ritornello_server.run(app) as running:
        run = await pay.start(key="order-1", group="ann")
        for times in (1, 2):
            with pytest.raises(RunParked):
                await run.result()
            await running.advance(0)
            assert heard == [GivenUp("pay", run.id, "order-1", "ann", *cause)] * times
            await run.unpark()
        await run.cancel()


@pytest.mark.quick
@pytest.mark.parametrize("is_scheduled", [False, True])
async def test_a_lost_answer_starts_no_second_run(
    ritornello_server: LocalServer, *, is_scheduled: bool
) -> None:
    app = ritornello.sync.App(ritornello_server.url)

    @app.function
    def notify(run: GivenUp) -> None: ...

    @app.function(max_attempts=1, every="1d" if is_scheduled else None, on_give_up=notify)
    def pay() -> None:
        raise OSError("down")

    async with ritornello_server.client() as client:
        await client.pause_theme("notify")
        if not is_scheduled:
            await pay.aio.start(key="once")
        with ritornello_server.faults.drop(of="txn") as fault:
            async with working(app.aio), asyncio.timeout(30):
                while not fault.happened:  # noqa: ASYNC110 - a fault has no event
                    await asyncio.sleep(0.01)
                run = await pay.aio.get("schedule" if is_scheduled else "once")
                await until(app.aio, run, lambda it: it is not None and it.phase != "active")
        assert len([one async for one in client.list("notify")]) == 1
        assert (await run.status()).phase == ("planned" if is_scheduled else "parked")


async def test_a_run_that_loses_its_workers_gives_up(ritornello_server: LocalServer) -> None:
    app = ritornello.App()
    notify, heard = listening(app)

    @app.function(max_attempts=1, on_give_up=notify)
    async def pay() -> None: ...

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await pay.start(after="1h")
        async with client.take(run.id) as session:
            await session.store(0, cause="failed")
        await running.advance(0)
        assert (await run.status()).phase == "parked"
    assert heard == [GivenUp("pay", run.id, error_text="the loss of its worker", failures=1)]


async def test_a_run_that_cannot_be_read_gives_up(ritornello_server: LocalServer) -> None:
    app = ritornello.App()
    notify, heard = listening(app)

    @app.function(max_attempts=1, on_give_up=notify)
    async def pay() -> None: ...

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        made = await client.new("pay", "no call", after=0)
        await running.advance("1h")
        assert (await client.get(made.id)).phase == "parked"
    assert [(one.id, one.error_type) for one in heard] == [(made.id, "TypeError")]


async def test_each_failed_round_counts_and_receives_no_message_again(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    notify, heard = listening(app)

    @app.function(every="1h", give_way=True, repeat_ms="25m", on_give_up=notify)
    async def report() -> None:
        if text := await app.receive("fail", timeout="1m"):
            raise OSError(text)

    async with ritornello_server.run(app) as running:
        for text in ("first", "second"):
            await report.send("schedule", "fail", text)
            await running.advance("5h")
    assert [one.error_text for one in heard] == ["first", "second"]


async def test_a_late_run_that_leaves_its_group_gives_up(ritornello_server: LocalServer) -> None:
    app = ritornello.App()
    notify, heard = listening(app)

    @app.function(in_order=True, deadline="1h", on_give_up=notify)
    async def pay() -> None:
        await app.sleep("1d")

    async with ritornello_server.run(app) as running:
        late = await pay.start(group="ann")
        await (await pay.start(group="bob")).cancel()
        await running.advance("2h")
        assert (await late.status()).phase == "cancelled"
    assert [one.id for one in heard] == [late.id]


async def test_the_function_gets_the_context_and_the_parent(ritornello_server: LocalServer) -> None:
    tenants, seen = ["acme"], list[Mapping[str, str]]()

    class Tenants(ritornello.Hooks):
        def carry(self) -> Mapping[str, str]:
            return {"tenant": tenants.pop()}

        @contextmanager
        def attempt(self, run: ritornello.CurrentRun) -> Iterator[None]:
            seen.append(run.context)
            yield

    app = ritornello.App(hooks=[Tenants()])

    @app.sync.function(max_attempts=1)
    def notify(run: GivenUp) -> None:
        raise OSError(run.function)

    @app.function(on_give_up=notify)
    async def pay() -> None:
        raise Park

    async with ritornello_server.run(app) as running:
        run = await pay.start()
        await running.advance("1d")
        (child,) = [one async for one in app.runs(parent=run.id)]
        assert (child.function, child.phase) == ("notify", "parked")
        assert await notify.aio.cancel_all() == await pay.cancel_all() == 1
    assert seen == [{"tenant": "acme"}] * 2


@pytest.mark.parametrize("kind", [GivenUp, int], ids=["limit", "annotation"])
async def test_the_run_is_parked_even_if_the_start_is_refused(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture, kind: type
) -> None:
    app = ritornello.App(errors="message")

    @app.function
    async def notify(run: kind) -> None: ...  # type: ignore[valid-type]

    @app.function(max_attempts=1, on_give_up=notify)
    async def pay() -> None:
        raise OSError("down")

    async with ritornello_server.run(app), ritornello_server.client() as client:
        await client.set_policy("notify", max_sessions=1)
        await client.new("notify", after="1d")
        run = await pay.start()
        with pytest.raises(RunParked, match="1 failure in a row, the last with OSError: down"):
            await run.result()
    assert f"notify is not started for run {run.id}: " in caplog.text


def test_functions_that_could_not_work_are_refused() -> None:
    app = ritornello.App()
    notify, _ = listening(app)

    async def pay(order: object, amount: int) -> None: ...

    for other in (print, listening(ritornello.App())[0]):
        with pytest.raises(TypeError, match="a durable function of the same app"):
            app.function(on_give_up=other)(pay)
    with pytest.raises(TypeError, match="must take one argument"):
        app.function(on_give_up=app.function(name="two")(pay))(pay)  # type: ignore[arg-type]
    chained: Any = app.function(on_give_up=notify)(pay)
    for name, handler in (("ship", chained), ("notify", notify)):
        with pytest.raises(ValueError, match="so it cannot have that option"):
            app.function(name=name, on_give_up=handler)(pay)


@pytest.mark.parametrize("hangs", [True, False])
async def test_a_run_is_given_up_at_once_after_its_last_timeout(
    ritornello_server: LocalServer, *, hangs: bool
) -> None:
    app = ritornello.App()
    notify, heard = listening(app)

    @app.function(timeout=0.1, max_attempts=1, repeat_ms="1h", on_give_up=notify)
    async def pay() -> None:
        while True:
            await app.step(asyncio.sleep, 60 if hangs else 0.04)

    async with ritornello_server.run(app) as running:
        run = await pay.start()
        await running.advance(0)
        assert (await run.status()).phase == "parked"
    assert [one.failures for one in heard] == [1]


async def test_a_timeout_after_progress_is_not_the_last(ritornello_server: LocalServer) -> None:
    app = ritornello.App()

    def fail_once() -> None:
        if ritornello.current_run().attempt == 1:
            raise KeyError

    @app.function(timeout=0.5, max_attempts=2, repeat_ms="1h")
    async def pay() -> None:
        await app.step(fail_once)
        await app.step(asyncio.sleep, 60)

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await pay.start()
        await running.advance("70m")
        view = await client.get(run.id)
    assert view.history[-1].reason.startswith("not done within")
    assert view.due_ms > view.updated_ms + 1_800_000


async def test_a_run_is_parked_after_its_last_timeout_before_the_queue_goes_on(
    ritornello_server: LocalServer,
) -> None:
    app = ritornello.App(ritornello_server.url)
    phases = []

    @app.function(timeout=1, max_attempts=1)
    async def pay(number: int) -> None:
        if number:
            await app.step(note_phase_of_first)
        else:
            await asyncio.Event().wait()

    # A `def` step, so that it notes the phase even if a busy machine lets its own run time out.
    def note_phase_of_first() -> None:
        with ritornello.sync.Client(ritornello_server.url) as client:
            phases.append(client.get(first.id).phase)

    first, *_ = await pay.start_many([(one,) for one in range(6)])
    async with app.working(concurrency=1):
        await waiting.until(lambda: len(phases) == 5)
    assert phases[2:] == ["parked"] * 3  # the place may be free before the run is stored

"""Steps that are tried several times, and for a limited time."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import RunParked, StepFailed
from ritornello.testing import LocalServer
from tests.sdk.functions.working import RunToEnd, working
from tests.sdk.functions.working import until as until_session
from tests.support.waiting import until

pytestmark = pytest.mark.live


class Declined(Exception): ...


class Bank:
    """Refuses some charges before it accepts one."""

    def __init__(self, *errors: Exception) -> None:
        self.errors = list(errors)
        self.charges = 0

    def charge(self, cents: int) -> int:
        self.charges += 1
        if self.errors:
            raise self.errors.pop(0)
        return cents


@pytest.mark.parametrize("kills", [False, True])
@pytest.mark.parametrize(("failures", "expected"), [(2, "paid 999"), (3, "refunded")])
async def test_a_step_is_tried_several_times(
    run_to_end: RunToEnd, failures: int, expected: str, *, kills: bool
) -> None:
    app, bank = ritornello.App(errors="message"), Bank(*[ConnectionError("closed")] * failures)
    said: list[str] = []

    @app.function(max_attempts=1)
    async def pay(cents: int) -> str:
        try:
            found = await app.step.options(max_attempts=3)(bank.charge, cents)
        except StepFailed as error:
            said.append(str(error))
            return await app.step(str, "refunded")
        await app.step(str, "send the invoice")
        return f"paid {found}"

    assert await run_to_end(app, pay, 999, kills=kills) == expected
    assert bank.charges == 3
    for one in said:
        assert one == (
            "step_failed: the step charge has failed 3 times, the last time with "
            "ConnectionError: closed (it may have been done)"
        )


def test_a_step_is_tried_several_times_without_an_event_loop(
    ritornello_server: LocalServer,
) -> None:
    app, bank = ritornello.sync.App(errors="message"), Bank(*[ConnectionError("closed")] * 5)

    @app.function(final=Declined)
    def pay(cents: int) -> list[str]:
        found: list[str] = []
        for name in ("first card", "second card"):
            try:
                app.step.options(name=name, max_attempts=2, repeat_ms="1h")(bank.charge, cents)
            except StepFailed as error:
                found.append(error.detail)
        return found

    with ritornello_server.run(app):
        assert pay.start(999).result() == [
            f"the step {name} has failed 2 times, the last time with ConnectionError: closed"
            for name in ("first card", "second card")
        ]
    assert bank.charges == 4


async def test_a_run_that_does_not_catch_the_error_is_parked(
    run_to_end: RunToEnd,
) -> None:
    app, bank = ritornello.App(), Bank(ConnectionError("closed"))

    @app.function
    async def pay() -> None:
        await app.step.options(max_attempts=1)(bank.charge, 999)

    with pytest.raises(RunParked, match="step charge has failed once with ConnectionError"):
        await run_to_end(app, pay)
    assert bank.charges == 1


async def test_a_final_error_ends_the_attempts(run_to_end: RunToEnd) -> None:
    app, bank = ritornello.App(), Bank(ConnectionError("closed"), Declined("no funds"))

    @app.function(final=Declined)
    async def pay() -> str:
        try:
            await app.step.options(max_attempts=5)(bank.charge, 999)
        except Declined as error:
            return str(error)
        return "paid"

    assert await run_to_end(app, pay) == "no funds"
    assert bank.charges == 2


async def test_each_attempt_has_a_timeout(run_to_end: RunToEnd) -> None:
    app, begun = ritornello.App(), []

    async def answer() -> str:
        begun.append("a request")
        if len(begun) < 3:
            await asyncio.sleep(3600)
        return "hello"

    @app.function
    async def ask() -> str:
        return await app.step.options(max_attempts=3, timeout="10ms")(answer)

    assert await run_to_end(app, ask) == "hello"
    assert len(begun) == 3
    begun.clear()
    with pytest.raises(TimeoutError):
        await ask()


async def test_only_async_steps_have_a_timeout(run_to_end: RunToEnd) -> None:
    app, bank = ritornello.App(), Bank()

    @app.function
    async def pay() -> None:
        await app.step.options(timeout=1)(bank.charge, 999)

    with pytest.raises(RunParked, match="not an `async def`"):
        await run_to_end(app, pay)
    assert bank.charges == 0


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_attempts": -1}, "max_attempts is -1; it must be a whole number from 0"),
        ({"max_attempts": "3"}, "max_attempts is '3'; it must be a whole number from 0"),
        ({"timeout": 0}, "timeout is 0, so no attempt could succeed"),
        ({"timeout": "soon"}, "timeout"),
        ({"repeat_ms": -1}, "repeat_ms is -1; it must be a whole number of milliseconds"),
        ({"name": ""}, "the name of a step must not be empty"),
    ],
)
def test_wrong_options_are_refused(options: dict[str, Any], message: str) -> None:
    make: Callable[..., object] = ritornello.App().step.options
    with pytest.raises(ValueError, match=message):
        make(**options)


@pytest.mark.parametrize("way", ["loop", "thread", "def"])
async def test_a_step_reads_its_own_attempt(run_to_end: RunToEnd, way: str) -> None:
    app = ritornello.App(thread_steps=way == "thread")
    seen: list[tuple[int, int]] = []

    def charge() -> None:
        run = ritornello.current_run()
        seen.append((run.attempt, run.step_attempt))
        if run.step_attempt < 2:
            raise ConnectionError

    @app.function
    async def waiting() -> None:
        await app.step.options(max_attempts=2, repeat_ms=0)(charge)
        await app.step(charge)

    @app.sync.function
    def blocking() -> None:
        app.sync.step.options(max_attempts=2, repeat_ms=0)(charge)
        app.sync.step(charge)

    await run_to_end(app, blocking.aio if way == "def" else waiting)
    assert seen == [(1, 1), (1, 2), (1, 1), (2, 2)]


@pytest.mark.parametrize("name", [None, "charge"])
@pytest.mark.parametrize(("rewinds", "expected"), [(False, [1, 2, 3]), (True, [1, 1, 2, 3])])
async def test_the_next_worker_continues_the_count(
    ritornello_server, caplog, name, rewinds, expected
):
    app = ritornello.App(ritornello_server.url, secrets="A" * 43)
    attempts = []

    def charge() -> None:
        attempts.append(ritornello.current_run().step_attempt)
        raise ConnectionError

    @app.function(sealed=bool(name))
    async def pay() -> None:
        # The second step ends after the first failure, so a rewind keeps that note.
        charging = app.step.options(name=name, max_attempts=3, repeat_ms="1h")(charge)
        await asyncio.gather(charging, app.step(str))

    async with working(app):
        run = await pay.start()
        await until(lambda: attempts)
    if rewinds:
        await run.rewind(1)
    async with ritornello_server.run(app):
        with pytest.raises(RunParked, match="StepFailed"):
            await run.result()
    assert attempts == expected
    assert "may run once more" not in caplog.text


@pytest.mark.parametrize("sealed", [False, True])
async def test_a_call_during_the_pause_does_not_count(ritornello_server, sealed):
    app = ritornello.App(ritornello_server.url, secrets="A" * 43)
    attempts = []

    def charge() -> None:
        attempts.append(ritornello.current_run().step_attempt)
        raise ConnectionError

    @app.function(sealed=sealed)
    async def pay() -> None:
        await app.step.options(max_attempts=3, repeat_ms="1h")(charge)

    await pay.start()
    for calls in (1, 2, 3):
        async with working(app):
            await until(lambda calls=calls: len(attempts) >= calls)
        ritornello_server.clock.advance("40m")
    assert attempts == [1, 1, 2]


@pytest.mark.parametrize("is_parked", [False, True])
async def test_the_count_begins_anew_after_the_run_has_failed(app, ritornello_server, is_parked):
    attempts = []

    def charge() -> None:
        attempts.append(ritornello.current_run().step_attempt)
        if len(attempts) == 1:
            raise ConnectionError

    @app.function(max_attempts=1 if is_parked else 2, repeat_ms="2h")
    async def pay() -> None:
        async with asyncio.timeout(None if attempts else 0.3):
            await app.step.options(max_attempts=2, repeat_ms="1h")(charge)

    async with working(app):
        run = await pay.start()
        await until_session(app, run, lambda view: bool(view.history))
        ritornello_server.clock.advance("3h")
        if is_parked:
            await run.unpark()
        await run.result()
    assert attempts == [1, 1]


@pytest.mark.parametrize("limited", ["function", "sealed function", "step"])
@pytest.mark.parametrize("group", [False, True])
async def test_later_keeps_the_count(ritornello_server, limited, group):
    app = ritornello.App(secrets="A" * 43)
    bank = Bank(*[ConnectionError(), ritornello.Later("1h", "a 429", group=group)] * 9)
    step = app.step.options(max_attempts=3) if limited == "step" else app.step

    @app.function(max_attempts=3, sealed=limited == "sealed function")
    async def pay() -> int:
        return await step(bank.charge, 999)

    async with ritornello_server.run(app) as running:
        run = await pay.start(group="bank")
        await running.advance("30m")
        assert (await run.status()).phase == "sleeping"
        with pytest.raises(RunParked):
            await run.result()
    assert bank.charges == 5


async def test_a_step_that_ends_after_later_resets_the_count(app, run_to_end):
    errors = ConnectionError(), ritornello.Later("1h")
    first, second = Bank(*errors), Bank(*errors)

    @app.function(max_attempts=2)
    async def pay() -> int:
        return await app.step(first.charge, 1) + await app.step(second.charge, 2)

    assert await run_to_end(app, pay) == 3


async def test_a_warning_precedes_a_step_that_a_kill_may_have_cut_off(
    app, ritornello_server, caplog
):
    def warnings() -> int:
        return caplog.text.count(f"the step warnings of run {run.id} may run once more")

    @app.function
    async def pay() -> list[int]:
        return [await app.step.options(max_attempts=1)(warnings) for _ in range(2)]

    run = await pay.start()
    session = await (await app._opened()).take(run.id)
    await session._give(ritornello.Store(0, "the worker was killed", "failed"))
    async with ritornello_server.run(app):
        assert await run.result() == [1, 1]


async def test_failures_before_later_do_not_fill_the_journal(app, ritornello_server, monkeypatch):
    monkeypatch.setattr("ritornello.functions.core.event_scheduler._REPORTS_MAX", 3)
    bank = Bank(*[ConnectionError(), ritornello.Later("1h")] * 9)

    @app.function
    async def pay() -> int:
        return await app.step.options(max_attempts=20)(bank.charge, 999)

    async with ritornello_server.run(app) as running:
        run = await pay.start()
        await running.advance("6h")
        session = await (await app._opened()).get(run.id)
        assert sum(b'"tried"' in chunk for chunk in session.chunks) == 3
        assert await run.result() == 999

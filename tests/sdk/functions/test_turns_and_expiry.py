"""The options `take_turns` and `keep_parked_ms`."""

import pytest

import ritornello
from ritornello.errors import RunNotFound, RunParked, WrongPhase
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live


@pytest.mark.quick
async def test_a_small_group_does_not_wait_behind_a_large_one(
    ritornello_server: LocalServer,
) -> None:
    app, begun = ritornello.App(ritornello_server.url), list[str]()

    @app.function(max_active=2, take_turns=True)
    async def export(customer: str) -> None:
        await app.step(begun.append, customer)

    runs = await export.start_many([("large",)] * 30 + [("small",)], group=lambda one: one)
    async with ritornello_server.run(app):
        await app.results(runs)
    assert "small" in begun[:3]


async def test_a_parked_run_expires_into_the_history(ritornello_server: LocalServer) -> None:
    app, undone = ritornello.App(errors="message"), list[str]()

    def charge(order: str) -> None:
        if order == "bad":
            raise LookupError("no card")

    @app.function(max_attempts=3, keep_parked_ms="30d", keep="1d", in_order=True)
    async def book(order: str) -> str:
        try:
            await app.step(str.upper, order)
            await app.step(charge, order)
        except ritornello.Cancelled:
            await app.step(undone.append, order)
            raise
        return order

    @app.function
    async def trip() -> list[str]:
        child, errors = await book.start("bad", key="bad", group="ann"), []
        for _ in range(2):
            try:
                await child.result()
            except (RunParked, RunNotFound) as error:
                errors.append(type(error).__name__)
            await app.sleep("31d")
        return errors

    async with ritornello_server.run(app) as running:
        parent = await trip.start()
        await running.advance("1h")
        run, behind = await book.get("bad"), await book.start("good", group="ann")
        await running.advance("29d")
        parked = await run.status()
        assert (await behind.status()).phase != "returned"
        await running.advance("1d")
        ended = await run.status()
        assert (parked.phase, ended.phase, ended.failures) == ("parked", "failed", 3)
        assert ended.summary == "it has failed: LookupError: no card"
        assert "in charge" in ended.trace
        assert (await run.steps())[0].value == "BAD"
        assert await behind.result() == "good"
        with pytest.raises(RunNotFound, match="has failed and expired"):
            await run.result()
        for too_late in (run.unpark, lambda: run.rewind(0)):
            with pytest.raises((RunNotFound, WrongPhase), match="has failed"):
                await too_late()
        await running.advance("1d")
        with pytest.raises(RunNotFound, match="no longer kept"):
            await run.steps()
        assert await parent.result() == ["RunParked", "SessionNotFound"]
    assert not undone

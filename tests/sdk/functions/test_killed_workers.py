"""The status of a run whose worker was killed."""

import pytest

import ritornello
from ritornello.testing import LocalServer
from tests.sdk.functions.working import stored, working

pytestmark = pytest.mark.live


KILLED = "the worker was killed by SIGKILL"


async def test_the_status_has_the_last_failure_not_an_earlier_error(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function
    async def ship() -> None:
        raise ValueError("no such street")

    run = await ship.start()
    async with working(app):
        await stored(app, run)
    status = await run.status()
    assert status.error == "ValueError: no such street"
    assert status.summary.startswith("it failed with ValueError: no such street, and will be")

    ritornello_server.clock.advance(20)
    client = await app._opened()
    async with client.acquire("ship", wait=5) as session:
        await session.store(cause="failed", reason=KILLED)
    status = await run.status()
    assert (status.failures, status.error, status.trace) == (2, KILLED, "")
    assert status.summary.startswith(f"it failed: {KILLED}, and will be retried at ")

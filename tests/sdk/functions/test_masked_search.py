"""Stores the messages of errors that have credentials, and searches three nodes for these."""

import asyncio

import pytest

from ritornello import App, GivenUp, Later, Park
from tests.sdk.functions.working import parked, stored, working
from tests.support.markers import marker, places_in, searched_cluster

pytestmark = pytest.mark.live


@pytest.mark.timeout(240)
async def test_no_credential_of_an_error_reaches_a_node(tmp_path):
    secret, host = marker(), marker()
    url = f"https://app:{secret}@{host}/hooks/{secret}?api_key={secret} X-Api-Key: {secret}"
    causes = asyncio.Queue()

    async def request(how: str) -> None:
        error = (Park if how == "park" else ConnectionError)(f"cannot reach {url}")
        if how == "later":
            raise Later("1h", reason=str(error))
        if how == "group":
            raise ExceptionGroup(url, [error])
        error.add_note(url)
        raise error from OSError(f"postgresql://app:{secret}@127.0.0.1/shop")

    async with searched_cluster(tmp_path) as nodes:
        app = App(nodes.cluster.urls, errors="message")

        @app.function(name="alarm")
        async def alarm(cause: GivenUp) -> None:
            causes.put_nowait(cause.error_text)

        @app.function(name="call", max_attempts=2, repeat_ms=10, on_give_up=alarm)
        async def call(how: str) -> None:
            step = app.step.options(max_attempts=2, repeat_ms=10) if how == "retried" else app.step
            await step(request, how)

        @app.function(name="report", every="1s", max_attempts=1, history="full")
        async def report() -> None:
            await app.step(request, "error")

        @app.handler("mail")
        async def mail(_) -> None:
            causes.put_nowait("handler")
            await request("error")

        async with working(app), asyncio.timeout(120):
            await app.client().new("mail", b"", after=0)
            await causes.get()
            for how in ("error", "group", "retried", "park"):
                await parked(app, await call.start(how))
            await stored(app, await call.start("later"))
            while not [one async for one in report.runs(ended=True)]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        everything = await nodes.everything()

    assert places_in(everything, secret) == []
    places = " ".join(places_in(everything, host))
    assert [one for one in ("journal", "backup", "/steps", "ended=true") if one not in places] == []

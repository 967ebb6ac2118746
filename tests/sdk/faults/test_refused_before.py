"""A call that was refused at first, and then got no answer."""

import asyncio
from itertools import count

import pytest
from aiohttp import web

from ritornello import Client, Options
from ritornello.errors import DeadlineExceeded, Outcome
from tests.support.web_servers import web_server

pytestmark = pytest.mark.live


async def test_the_error_does_not_say_that_a_call_without_an_answer_was_refused() -> None:
    calls, is_over = count(), asyncio.Event()

    async def answer(_: web.Request) -> web.Response:
        if next(calls):
            await is_over.wait()
        fields = {"code": "no_leader", "outcome": "not_applied", "retryable": True, "detail": "why"}
        return web.json_response(fields, status=503)

    options = Options(timeout_s=0.5, backoff_min_s=0.01, backoff_max_s=0.02)
    async with web_server(web.route("*", "/{path:.*}", answer)) as port:
        try:
            async with Client(f"http://127.0.0.1:{port}", options=options) as client:
                with pytest.raises(
                    DeadlineExceeded, match="no answer in time; refused before"
                ) as got:
                    await client.set_policy(7, max_sessions=1)
                assert got.value.outcome is Outcome.UNKNOWN
        finally:
            is_over.set()

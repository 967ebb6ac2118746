"""The receiver: a flaky server of a customer, in its own process.

At random, the receiver drops a connection before or after it has accepted the delivery, responds
slowly, or answers 500. Some keys are always refused, until `POST /repair` repairs the receiver.

The receiver also uses fencing: for each key, it remembers the newest session and epoch, and refuses
deliveries from older ones. Each delivery is written to a journal for the report.
"""

import argparse
import asyncio
import json
import random
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from aiohttp import web

from examples.webhooks.journal import Attempt, Verdict

POISONED_PART = 40  # one in this many keys is always refused


def is_poisoned(key: str) -> bool:
    """Whether the receiver refuses all events of a key until `POST /repair`."""
    return zlib.crc32(key.encode()) % POISONED_PART == 0


class Receiver:
    """Accepts deliveries, or fails at random."""

    def __init__(self, journal: Path, seed: int, trouble: float) -> None:
        """`trouble` is the share of deliveries that fail, from 0 to 1."""
        self._journal = journal.open("a", encoding="utf-8", buffering=1)
        self._random = random.Random(seed)  # noqa: S311 - repeatable, not for security
        self._trouble = trouble
        self._newest: dict[str, tuple[int, int]] = {}  # key -> session and epoch
        self._is_repaired = False

    def app(self) -> web.Application:
        """The HTTP server."""
        app = web.Application()
        app.router.add_post("/deliver", self._deliver)
        app.router.add_post("/repair", self._repair)
        app.on_cleanup.append(self._close)
        return app

    async def _deliver(self, request: web.Request) -> web.Response:
        event = await request.json()
        session, epoch = (
            int(request.headers["Webhook-Session"], 16),
            request.headers["Webhook-Epoch"],
        )
        work, place = request.headers["Webhook-Work"], (session, int(epoch))

        def note(verdict: Verdict) -> None:
            attempt = Attempt(event["run"], event["key"], event["number"], *place, work, verdict)
            self._journal.write(attempt.line())

        newest = self._newest.get(event["key"], place)
        if place < newest:
            note(Verdict.LATE)
            return web.Response(status=409, text="a newer holder has already delivered")
        self._newest[event["key"]] = place
        return await self._answer(request, event["key"], place, note)

    async def _answer(
        self,
        request: web.Request,
        key: str,
        place: tuple[int, int],
        note: Callable[[Verdict], None],
    ) -> web.Response:
        """Accept a delivery, or fail at random."""
        if is_poisoned(key) and not self._is_repaired:
            note(Verdict.FAILED)
            return web.Response(
                status=422, text="this key is refused until the receiver is repaired"
            )
        trouble = self._random.random() / self._trouble if self._trouble else 1.0
        if trouble < 0.3:  # noqa: PLR2004 - a share of the failures
            note(Verdict.FAILED)
            return _drop(request)
        if trouble < 0.6:  # noqa: PLR2004
            note(Verdict.FAILED)
            return web.Response(status=500, text="not now")
        if trouble < 0.8:  # noqa: PLR2004
            await asyncio.sleep(self._random.uniform(0.2, 2.0))
            if place < self._newest[key]:  # the worker gave up, and another one has delivered
                note(Verdict.OVERTAKEN)
                return web.Response(status=409, text="a newer holder has delivered meanwhile")
        note(Verdict.TAKEN)
        if 0.8 <= trouble < 1:  # noqa: PLR2004
            return _drop(request)  # accepted, but the response is lost
        return web.Response(text="accepted")

    async def _repair(self, _request: web.Request) -> web.Response:
        self._is_repaired = True
        self._trouble = 0.0
        return web.Response(text="repaired")

    async def _close(self, _app: web.Application) -> None:
        self._journal.close()


def _drop(request: web.Request) -> web.Response:
    """Close the connection, so that the response is lost."""
    if request.transport is not None:
        request.transport.abort()
    return web.Response(status=500)


async def _serve(receiver: Receiver, port: int) -> None:
    runner = web.AppRunner(receiver.app(), access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    print(json.dumps({"port": runner.addresses[0][1]}), flush=True)
    await asyncio.Event().wait()


def main() -> None:
    """Serve until the process is stopped."""
    parser = argparse.ArgumentParser(description="A flaky receiver of webhooks.")
    parser.add_argument("--journal", type=Path, required=True, help="file for all deliveries")
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--trouble", type=float, default=0.3, help="share of deliveries that fail")
    arguments = parser.parse_args()
    receiver = Receiver(arguments.journal, arguments.seed, arguments.trouble)
    with suppress(KeyboardInterrupt):
        asyncio.run(_serve(receiver, arguments.port))


if __name__ == "__main__":
    main()

"""The app of the workers: its handler delivers the events of each key in order.

    WEBHOOKS_RECEIVER=http://127.0.0.1:8000 ritornello run examples.webhooks.worker:app

A session has the undelivered events of one key, one per line. The handler deletes each delivered
event at once, so that the next attempt continues after it.
"""

import itertools
import os
from http import HTTPStatus

import aiohttp

import ritornello
from examples.webhooks.events import Event
from examples.webhooks.producer import THEME

_RECEIVER = os.environ["WEBHOOKS_RECEIVER"]
_TIMEOUT = aiohttp.ClientTimeout(total=1.0)
_calls = itertools.count(1)

app = ritornello.App()


class DeliveryError(Exception):
    """The receiver did not accept an event, but may accept it later."""


@app.handler(
    THEME,
    repeat_ms=200,
    backoff="exponential",
    repeat_cap_ms=3_000,
    jitter_permille=300,
    lease_ms=4_000,
    max_attempts=25,
    max_active_per_group=8,  # so that one customer cannot occupy all workers
)
async def deliver(session: ritornello.Session) -> ritornello.Verdict:
    """Deliver the events of a session until none is left, or one fails."""
    headers = {
        "Content-Type": "application/json",
        "Webhook-Session": session.id,
        "Webhook-Epoch": str(session.epoch),
        # A unique name, so that the report also detects if one worker handles a session twice.
        "Webhook-Work": f"worker-{os.getpid()}.{next(_calls)}",
    }
    lines = session.data.splitlines(keepends=True)
    async with aiohttp.ClientSession(_RECEIVER, headers=headers, timeout=_TIMEOUT) as http:
        while lines:
            try:
                await _post(http, lines.pop(0))
            except DeliveryError as error:
                # An exception would be retried with backoff too, but would log a traceback.
                return ritornello.Store(cause="failed", reason=str(error))
            if lines:
                await session.replace(b"".join(lines))
                await session.reset_failures()  # a key that makes progress must not be parked
    return ritornello.Remove()


async def _post(http: aiohttp.ClientSession, line: bytes) -> None:
    """Send one event. Raises `DeliveryError`, or `Park` if a retry would not help."""
    try:
        async with http.post("/deliver", data=line) as response:
            status = response.status
    except (aiohttp.ClientError, TimeoutError) as error:
        raise DeliveryError(f"the receiver does not respond: {type(error).__name__}") from error

    if status < HTTPStatus.MULTIPLE_CHOICES:
        return
    reason = f"the receiver answered {status} to event {Event.of(line).number}"
    if status == HTTPStatus.UNPROCESSABLE_ENTITY:
        raise ritornello.Park(reason)
    raise DeliveryError(reason)

"""The app of the workers: its handler delivers the events of each key in order.

    WEBHOOKS_RECEIVER=http://127.0.0.1:8000 ritornello run examples.webhooks.worker:app

A session has the undelivered events of one key: its payload, and the batches that the producer has
appended since. After each delivery, the handler replaces them with the remaining events, so that
the next attempt continues there.
"""

import itertools
import os
from dataclasses import asdict
from http import HTTPStatus

import aiohttp

import ritornello
from examples.webhooks.events import Batch, Event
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
    keep=0,  # a delivered key leaves no record
)
async def deliver(session: ritornello.Session, batch: Batch) -> ritornello.Store | None:
    """Deliver the events of a session until none is left, or one fails."""
    headers = {
        "Webhook-Session": session.id,
        "Webhook-Epoch": str(session.epoch),
        # A unique name, so that the report also detects if one worker handles a session twice.
        "Webhook-Work": f"worker-{os.getpid()}.{next(_calls)}",
    }
    events = [event for one in (batch, *session.saved(Batch)) for event in one.events]
    async with aiohttp.ClientSession(_RECEIVER, headers=headers, timeout=_TIMEOUT) as http:
        while events:
            try:
                await _post(http, events.pop(0))
            except DeliveryError as error:
                # An exception would be retried with backoff too, but would log a traceback.
                return ritornello.Store(cause="failed", reason=str(error))
            if events:
                await session.replace(Batch(events))
                await session.reset_failures()  # a key that makes progress must not be parked
    return None


async def _post(http: aiohttp.ClientSession, event: Event) -> None:
    """Send one event. Raises `DeliveryError`, or `Park` if a retry would not help."""
    try:
        async with http.post("/deliver", json=asdict(event)) as response:
            status = response.status
    except (aiohttp.ClientError, TimeoutError) as error:
        raise DeliveryError(f"the receiver does not respond: {type(error).__name__}") from error

    if status < HTTPStatus.MULTIPLE_CHOICES:
        return
    reason = f"the receiver answered {status} to event {event.number}"
    if status == HTTPStatus.UNPROCESSABLE_ENTITY:
        raise ritornello.Park(reason)
    raise DeliveryError(reason)

"""Notices: messages for everybody who listens now, such as commands, replies and events.

A notice is a finished session, whose result is a list of envelopes as JSON. Listeners follow the
cluster's events, and read it. They do not register, so a dead one leaves nothing behind.

A result is only one chunk. So the parts of a larger list are values of the session, named by their
numbers, and the result says how many there are. A listener of format 1 logs that it has missed it.
"""

import asyncio
import atexit
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import wait
from functools import partial

from celery import signals
from kombu.exceptions import OperationalError
from kombu.utils import json

from ritornello import limits
from ritornello.celery import large
from ritornello.celery.bindings import Binding
from ritornello.celery.broker import Broker
from ritornello.celery.errors import ConnectionLost
from ritornello.celery.inbox import Inbox
from ritornello.celery.queues import Envelope
from ritornello.common.log import Log
from ritornello.errors import ClientClosed, DeadlineExceeded, RitornelloError, SessionNotFound
from ritornello.models import Event, ThemeView
from ritornello.sessions import rest_calls
from ritornello.sessions.calls import session_of
from ritornello.sessions.client import Client
from ritornello.transport.core import Core
from ritornello.transport.rest import EventStream
from ritornello.verdicts import Finish

_log = Log("ritornello.celery")

_KEEP_S = 60.0
# This policy removes a notice whose sender died before finishing it.
_DEFAULTS = {"max_attempts": 1, "keep_parked_ms": 1000}
_COLLECT_S = 0.2
_LAST_EVENTS_S = 2.0  # how long an exiting process waits for its unsent events
_WAITING_MAX = 10_000  # events that are not sent yet, and notices that nobody consumes yet
_BYTES_MAX = 512 << 10


def send(broker: Broker, exchange: str, envelope: Envelope) -> None:
    """Send a notice, and wait for its commit."""
    sending = partial(_send, broker, exchange, [json.dumps(envelope)])
    broker.client._core.run(sending).result()


async def _send(broker: Broker, exchange: str, envelopes: list[str]) -> None:
    parts = large.split(f"[{','.join(envelopes)}]".encode())
    async with Client._beside(broker.client).new(broker.notices_theme(exchange)) as session:
        content = parts[0]
        if len(parts) > 1:
            content = json.dumps({"format": 2, "parts": len(parts)}).encode()
            for number, part in enumerate(parts):
                fields = {
                    "op": "publish",
                    "epoch": session.epoch,
                    "name": str(number),
                    "data": part,
                }
                await session._ask_about(fields)
        await session._give(Finish(content, _KEEP_S))


async def _envelopes_of(client: Client, id: str) -> list[Envelope]:
    content = json.loads((await client.get(id)).data)
    if isinstance(content, dict):
        names = map(str, range(content["parts"]))
        answers = [await client._ask({"op": "get", "id": id, "value": name}) for name in names]
        content = json.loads(b"".join(session_of(answer).value or b"" for answer in answers))
    return list(content)


class _Collector:
    """Sends the events of one exchange together. It lives in the client's thread."""

    def __init__(self, broker: Broker, exchange: str) -> None:
        self._send = partial(_send, broker, exchange)
        self._waiting: list[str] = []
        self._dropped = 0
        self._sending: asyncio.Task[None] | None = None

    def add(self, envelope: str) -> None:
        if len(self._waiting) < _WAITING_MAX:
            self._waiting.append(envelope)
        else:
            self._dropped += 1
        if self._sending is None or self._sending.done():
            self._sending = asyncio.ensure_future(self._send_all())

    async def _send_all(self) -> None:
        while self._waiting:
            await asyncio.sleep(_COLLECT_S)
            envelopes, self._waiting = self._waiting, []
            for page in limits.pages_of(envelopes, len, _WAITING_MAX, _BYTES_MAX):
                try:
                    await self._send(page)
                except (RitornelloError, OperationalError) as error:
                    _log.warning(
                        "dropped %d monitoring events: %s",
                        len(page),
                        error,
                        extra={"code": "celery_events_dropped"},
                    )
            if self._dropped:
                _log.warning(
                    "dropped %d monitoring events: the buffer was full",
                    self._dropped,
                    extra={"code": "celery_events_dropped"},
                )
                self._dropped = 0

    async def finish(self) -> None:
        if self._sending is not None:
            await self._sending


_collectors: dict[tuple[Core, str], _Collector] = {}  # a fork has a new core


def send_soon(broker: Broker, exchange: str, envelope: Envelope) -> None:
    """Send an event for monitors. Never waits, so that it holds up no task."""
    core = broker.client._core
    key = core, broker.notices_theme(exchange)
    collector = _collectors.setdefault(key, _Collector(broker, exchange))
    core.post(collector.add, json.dumps(envelope))


def _send_last_events(**_: object) -> None:
    ends = [
        core.run(collector.finish)
        for (core, _), collector in list(_collectors.items())
        if core.is_open
    ]
    wait(ends, _LAST_EVENTS_S)


atexit.register(_send_last_events)
signals.worker_process_shutdown.connect(_send_last_events)  # a pool's process skips `atexit`


class Listener:
    """The notices of one binding, from now on. They are kept until there is a consumer."""

    def __init__(self, broker: Broker, exchange: str, binding: Binding, inbox: Inbox) -> None:
        self._exchange = exchange
        self._binding = binding
        self._inbox = inbox
        self._client = Client._beside(broker.client)
        core = broker.client._core
        self._core = core

        self._lock = threading.Lock()
        self._deliver: Callable[[Envelope], object] | None = None
        self._kept: deque[Envelope] = deque(maxlen=_WAITING_MAX)

        theme = broker.notices_theme(exchange)
        defaults = rest_calls.of_theme("PUT", theme, "/defaults", _DEFAULTS)
        core.rest(defaults, ThemeView, core.options.timeout_s).result()
        self._stream = core.follow({"theme": theme, "kind": "done"}, None)
        core.run(self._stream.begin).result()
        core.run(self._listen)

    def consume(self, deliver: Callable[[Envelope], object] | None) -> None:
        with self._lock:
            self._deliver = deliver
        self._pass_on()

    def close(self) -> None:
        self._core.post_if_open(EventStream.end, self._stream)

    def _pass_on(self) -> None:
        with self._lock:
            while self._kept and self._deliver is not None:
                self._inbox.put(partial(self._deliver, self._kept.popleft()), is_urgent=True)

    async def _listen(self) -> None:
        try:
            while True:
                events = await self._stream.read()
                for envelopes in await asyncio.gather(*map(self._read, events)):
                    self._kept += envelopes
                    self._pass_on()
        except ClientClosed:
            pass
        except RitornelloError as error:
            self._inbox.fail(ConnectionLost(f"cannot listen to {self._exchange}: {error}"))

    async def _read(self, event: Event) -> list[Envelope]:
        if event.id is None:
            _log.warning(
                "messages of %s may have been missed during an outage",
                self._exchange,
                extra={"code": "celery_broadcast_missed"},
            )
            return []
        try:
            return [
                envelope
                for envelope in await _envelopes_of(self._client, event.id)
                if self._binding.matches(
                    envelope["properties"]["delivery_info"]["routing_key"] or ""
                )
            ]
        except (SessionNotFound, DeadlineExceeded, ValueError, LookupError, TypeError) as error:
            _log.warning(
                "a message of %s was missed: %r",
                self._exchange,
                error,
                extra={"code": "celery_broadcast_missed"},
            )
            return []

"""The producer: stores events for delivery, over HTTP.

All undelivered events of a key are in one session with that key. A new event creates the session,
or is added to it and makes it due (`on_conflict=bring_forward`). Adding is not possible while a
worker holds the session, or while the session is parked. Then the event waits in the producer, and
so do later events with the same key. Each event has an idempotency key, so the producer can safely
send it again, to any node.

Events that are left from an interrupted run are in the same sessions, so they are delivered first.
"""

import asyncio
import hashlib
import itertools
import json
import random
from collections.abc import Iterable
from dataclasses import asdict
from typing import Any

import aiohttp

from examples.webhooks.events import Batch, Event

THEME = "webhooks"
_AT_ONCE = 32
_WAIT_S = 0.25
_KEY_BYTES_MAX = 256  # limit for a session's key
_PART_CHARS = 32  # length of a digest, enough to be unique


class RefusedEventError(Exception):
    """The cluster refused an event, and would refuse it again."""


def idempotency_key(event: Event) -> str:
    """The idempotency key of an event, which is short, and different in each run."""
    return f"{event.run}:{event.number}:{_digest(event.key)}"


def session_key(key: str) -> str:
    """The session's key for events with `key`. A digest replaces the start of a long `key`."""
    if len(key.encode()) <= _KEY_BYTES_MAX:
        return key
    end = key.encode()[_PART_CHARS + 1 - _KEY_BYTES_MAX :].decode(errors="ignore")
    return f"{_digest(key)}:{end}"


def _digest(key: str) -> str:
    return hashlib.sha256(key.encode()).hexdigest()[:_PART_CHARS]


class Producer:
    """Stores events in the cluster."""

    def __init__(self, urls: list[str]) -> None:
        self._urls = itertools.cycle(urls)
        self._queues: dict[str, asyncio.Queue[Event | None]] = {}
        self._room = asyncio.Semaphore(_AT_ONCE)
        self._http: aiohttp.ClientSession
        self._are_all_in = False
        self.stored = 0

    @property
    def is_waiting(self) -> bool:
        """Whether all events were read. The remaining ones wait for busy or parked sessions."""
        return self._are_all_in

    async def run(self, events: Iterable[Event], per_second: float) -> None:
        """Store all events, at about this rate.

        Raises `RefusedEventError`.
        """
        timeout = aiohttp.ClientTimeout(total=10)
        async with aiohttp.ClientSession(timeout=timeout) as self._http:
            try:
                await self._run(events, per_second)
            except ExceptionGroup as group:
                raise group.exceptions[0] from None  # the first failure cancels the other tasks

    async def _run(self, events: Iterable[Event], per_second: float) -> None:
        async with asyncio.TaskGroup() as keys:
            for event in events:
                queue = self._queues.get(event.key)
                if queue is None:
                    queue = self._queues[event.key] = asyncio.Queue()
                    keys.create_task(self._take_in(queue))
                queue.put_nowait(event)
                await asyncio.sleep(1 / per_second)
            self._are_all_in = True
            for queue in self._queues.values():
                queue.put_nowait(None)

    async def _take_in(self, queue: asyncio.Queue[Event | None]) -> None:
        while (event := await queue.get()) is not None:
            while not await self._store(event):  # noqa: ASYNC110 - the cluster sends no event
                await asyncio.sleep(random.uniform(_WAIT_S / 2, _WAIT_S))  # noqa: S311 - jitter
            self.stored += 1

    async def _store(self, event: Event) -> bool:
        """Try to store an event. Returns False if the event must be sent again."""
        url = f"{next(self._urls)}/v1/themes/{THEME}/sessions"
        query = {
            "key": session_key(event.key),
            "group": event.customer,
            "on_conflict": "bring_forward",
            "repeat_after": "0",
        }
        payload = json.dumps(asdict(Batch([event])))  # plain JSON, so a producer needs no SDK
        headers = {
            "Content-Type": "application/octet-stream",
            "Idempotency-Key": idempotency_key(event),
        }
        try:
            async with (
                self._room,
                self._http.post(url, params=query, data=payload, headers=headers) as answer,
            ):
                if answer.status < 300:  # noqa: PLR2004 - a success
                    return True
                problem: dict[str, Any] = await answer.json(content_type=None)
        except aiohttp.ClientError, TimeoutError, OSError:
            return False
        if problem["retryable"] or problem["code"] == "key_conflict":
            return False
        what = f"event {event.number} of {event.key}"
        raise RefusedEventError(f"{what} was refused: {problem['detail']}")

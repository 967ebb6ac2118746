"""Gives verdicts for which no task or thread waits.

The code of an ordinary verdict runs as a coroutine without an event loop. It yields each request,
and continues in the core's thread when the response arrives.
"""

import types
from asyncio import AbstractEventLoop
from collections.abc import Coroutine, Generator
from functools import partial
from typing import Any

from ritornello.errors import ClientClosed, RitornelloError
from ritornello.transport.core import Core
from ritornello.transport.frames import Message
from ritornello.transport.requests import Request

Ending = Coroutine[Any, Any, None]  # it awaits only `response_to`, and raises nothing


@types.coroutine
def response_to(verdict: Request) -> Generator[Request, Message | RitornelloError, Message]:
    reply = yield verdict
    if isinstance(reply, Message):
        return reply
    raise reply


def start(ending: Ending, core: Core, here: AbstractEventLoop | None) -> None:
    """Run a coroutine until its first verdict, and send that. `here` is the caller's loop."""
    if core.owns(here):
        _on_response(ending, None)
        return

    verdict = _advance(ending, None)
    while verdict is not None:
        try:
            core.ask(verdict, verdict.held[0].consumer)
        except ClientClosed as error:
            verdict = _advance(ending, error)
        else:
            return


def _advance(ending: Ending, reply: Message | RitornelloError | None) -> Request | None:
    try:
        verdict: Request = ending.send(reply)
    except StopIteration:
        return None
    verdict.done = partial(_on_response, ending)
    return verdict


def _on_response(ending: Ending, reply: Message | RitornelloError | None) -> None:
    # Do not use the mailbox: the verdict must be pending before the connection can seem idle.
    if (verdict := _advance(ending, reply)) is not None:
        verdict.held[0].consumer.ask(verdict)

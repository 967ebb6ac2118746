"""Reads request bodies, with limits for size, time and memory, and decompresses them.

Each body has a maximum size. All bodies of unanswered requests also share a limited amount of
memory. If too little memory is left for a body, the body is not read yet, and TCP makes the sender
wait. Small bodies are not counted, because the buffers of their connections take as much anyway.
"""

import asyncio
from typing import NamedTuple

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from ritornello_api.http.codings import Unpacker, coding_of
from ritornello_api.http.responses import HttpRequest
from ritornello_api.schemas.problems import Refusal, bad_request, refusal
from ritornello_state.limits import KIB, MIB

# Limit for all bodies together. To decode and encode them, the node needs several times as much
# memory.
ROOM_BYTES = 64 * MIB
_SMALL_BYTES = 64 * KIB
_RETRY_AFTER_MS = 1000


class Bound(NamedTuple):
    """The maximum size of a body, and the name of this limit."""

    size_bytes: int
    name: str

    @property
    def refusal(self) -> Refusal:
        """The error for a body above this limit."""
        detail = f"the body exceeds {self.size_bytes} bytes, the limit {self.name}"
        return refusal("too_large", detail)


async def receive(request: HttpRequest, bound: Bound, timeout_ms: int) -> bytes:
    """Read and decompress a body. Raises `Refusal`."""
    coding = coding_of(request.headers)
    # aiohttp has checked that the length is a number, but it may have many leading zeros.
    digits = request.headers.get("Content-Length", "").lstrip("0") or "0"
    if len(digits) > len(str(bound.size_bytes)) or int(digits) > bound.size_bytes:
        raise bound.refusal

    if int(digits) > _SMALL_BYTES:
        await _reserve_memory(request, int(digits), timeout_ms)
    await _send_continue(request)
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            return await _read(request, bound, None if coding is None else Unpacker(coding))
    except TimeoutError as error:
        detail = f"the body did not arrive within {timeout_ms} ms"
        raise refusal("request_timeout", detail) from error
    except (web.RequestPayloadError, HttpProcessingError) as error:
        raise bad_request("the body is invalid: its chunks violate HTTP") from error


async def _reserve_memory(request: HttpRequest, size_bytes: int, timeout_ms: int) -> None:
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            await request.room.wait_for(size_bytes)
    except TimeoutError as error:
        raise _out_of_room(request) from error
    request.room_bytes = size_bytes


async def _read(request: HttpRequest, bound: Bound, unpacker: Unpacker | None) -> bytes:
    body = bytearray()
    while piece := await request.content.readany():
        body += piece if unpacker is None else unpacker.feed(piece, bound.size_bytes - len(body))
        if len(body) > bound.size_bytes:
            raise bound.refusal
        if len(body) > max(request.room_bytes, _SMALL_BYTES):
            # The body's size was not known in advance, because it is chunked or compressed. Do not
            # wait for more memory here: requests that already hold some could wait for each other
            # forever.
            if not request.room.take(len(body) - request.room_bytes):
                raise _out_of_room(request)
            request.room_bytes = len(body)
    if unpacker is not None:
        unpacker.end()
    return bytes(body)


async def _send_continue(request: HttpRequest) -> None:
    """Answer `Expect: 100-continue`, so that the client sends its body (RFC 9110, 10.1.1)."""
    expected = request.headers.get("Expect")
    if expected is None or request.version < (1, 1):
        return
    if expected.lower() != "100-continue":
        raise refusal("expectation_failed", f"Expect: {expected[:40]!a} is not supported")
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    request.writer.output_size = 0  # do not count this as the final response


def _out_of_room(request: HttpRequest) -> Refusal:
    return refusal(
        "overloaded",
        f"the bodies of current requests have reached {request.room.size_bytes} bytes, the limit "
        "of this node; try again later",
        retry_after_ms=_RETRY_AFTER_MS,
        status=503,
    )

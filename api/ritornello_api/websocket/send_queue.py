"""The outgoing messages of a connection: answers, pushes, pings and pongs.

All messages of one turn of the loop are sent as one frame, without a task or a timer. If the send
buffer is full, a task waits until it drains, and new messages are collected here. A client that
reads nothing for too long is stuck, and its connection is closed. A client that reads slowly is
alive, even if it takes long to reach a ping.

Because sessions can be large, the outbox keeps them unencoded, shares their bytes with the state,
and encodes them in small parts when there is room. The size of waiting sessions is counted, so that
the connection can stop reading.
"""

import asyncio
import fcntl
import sys
import termios
from collections.abc import Callable
from contextlib import suppress
from time import perf_counter
from typing import Any

from aiohttp import web
from msgspec import UNSET

from ritornello_api.node.turns import Turns
from ritornello_api.schemas.responses import (
    LinkedAnswer,
    OutputAnswer,
    RevisionAnswer,
    SessionAnswer,
    SessionsAnswer,
    SessionView,
)
from ritornello_api.telemetry.counters import WebSocketMeters
from ritornello_api.telemetry.tracing import ConnectionTrace
from ritornello_api.websocket.frames import (
    Codec,
    ErrorAnswer,
    MessagePush,
    Push,
    SessionPush,
    frame_head,
)
from ritornello_cluster.histogram import Histogram

_BUFFER_BYTES_MAX = 256 * 1024  # size of the transport's buffer above which messages wait here
# Maximum total size of sessions that share a frame. A batch handler takes what arrives together.
_TOGETHER_BYTES = _BUFFER_BYTES_MAX
_COPIED_BYTES_MAX = 64 * 1024  # a larger frame is not copied to join it with its head
_QUICK_BYTES = 16 * 1024  # sessions up to this size cost less to send than to wait for a turn
_OUTPUT_BYTES = 32 * 1024  # the size assumed for any page of live output
# Opcodes of frames (RFC 6455, 11.8).
_TEXT = 1
_BINARY = 2
_PING = 9
_PONG = 10

_CHECKS = 4  # number of checks for progress before the timeout
# The ioctl for the number of unsent bytes in the socket's buffer (Linux, SIOCOUTQNSD in
# include/uapi/linux/sockios.h). TIOCOUTQ, in tcp(7), returns the number of unacknowledged bytes. On
# other systems, the calls fail.
_UNSENT = 0x894B


class SendQueue:
    """The outgoing half of a connection."""

    def __init__(
        self,
        request: web.BaseRequest,
        socket: web.WebSocketResponse,
        codec: Codec,
        meters: WebSocketMeters,
        turns: Turns,
        *,
        frame_bytes: int,
        timeout_s: float,
        on_answers_gone: Callable[[int], None],
        on_stuck: Callable[[], None],
    ) -> None:
        """`on_answers_gone` gets the number of answers that were sent or dropped."""
        if request.transport is None:
            raise ConnectionResetError("the connection is gone")

        self._transport: asyncio.Transport = request.transport
        self._writer = request.writer
        self._socket = socket
        self._codec = codec
        self._metrics = meters
        self._turns = turns
        self._frame_bytes = frame_bytes
        self._timeout_s = timeout_s
        self._on_answers_gone = on_answers_gone
        self._on_stuck = on_stuck
        self._loop = asyncio.get_running_loop()
        self._opcode = _TEXT if codec.is_text else _BINARY

        self._out: list[Any] = []
        self._answers = 0  # number of answers in `_out`
        self._is_flush_scheduled = False
        self._waiting: asyncio.Task[None] | None = None  # waits for room in the send buffer
        self._ping_data: bytes | None = None  # data of the last unanswered ping
        self.session_bytes = 0  # size of the sessions in `_out`

        self._raw_socket = request.transport.get_extra_info("socket")
        self._written_bytes = 0
        # Values at the last `mark`.
        self._marked_acknowledged_bytes = 0
        self._marked_unsent_bytes = 0
        self._marked_sent_bytes = 0

        # The timed requests by seq: the histogram, the start time, and the number of requests that
        # each of them stands for (see `ritornello_api.telemetry.counters`).
        self.timed: dict[int, tuple[Histogram, float, int]] = {}
        self.trace: ConnectionTrace | None = None

    def answer(self, answer: Any) -> None:  # noqa: ANN401 - any answer
        self._answers += 1
        if answer.seq in self.timed:
            histogram, begin_s, request_count = self.timed.pop(answer.seq)
            histogram.observe(perf_counter() - begin_s, request_count)
        if self.trace is not None:
            code = answer.error["code"] if isinstance(answer, ErrorAnswer) else None
            self.trace.answered(answer.seq, code)

        self._out.append(answer)  # This repeats `push`, to save a call for each answer.
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self.flush)

    def answer_with_next(self, answer: Any) -> None:  # noqa: ANN401 - any answer
        """Let a response wait for the next frame. The caller must know that one will follow."""
        was_scheduled = self._is_flush_scheduled
        self._is_flush_scheduled = True
        self.answer(answer)
        self._is_flush_scheduled = was_scheduled

    def answer_session(
        self, answer: SessionAnswer | SessionsAnswer | LinkedAnswer | OutputAnswer
    ) -> None:
        """Answer a request with sessions or their live output, which may be large."""
        self.session_bytes += _session_bytes(answer)
        self.answer(answer)

    def push(self, push: Any) -> None:  # noqa: ANN401 - any push
        """Send a message with the next frame."""
        self._out.append(push)
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self.flush)

    def push_session(self, push: Push) -> None:
        """Send a message that may be large."""
        self.session_bytes += _session_bytes(push)
        self.push(push)

    def push_sessions(self, views: list[SessionView]) -> None:
        """Push acquired sessions. They have no `starts`, so only their data counts."""
        if views:
            self.session_bytes += sum([view.size_bytes for view in views])
            self._out += [SessionPush(session=view) for view in views[:-1]]
            self.push(SessionPush(session=views[-1]))  # schedules the flush

    def ping(self) -> bool:
        """Send a ping. Returns False if the send buffer is full or the connection is closed."""
        return self._control(_PING, b"")

    def pong(self, data: bytes) -> None:
        """Answer a ping.

        While the send buffer is full, only the last ping is remembered, so that a flood of pings
        takes no memory. RFC 6455 (5.5.3) allows answering only the last ping.
        """
        if not self._control(_PONG, data):
            self._ping_data = data

    def _control(self, opcode: int, data: bytes) -> bool:
        if self._waiting is None and not self._socket.closed and not self._transport.is_closing():
            self._write(opcode, data)
            return True
        return False

    @property
    def is_blocked(self) -> bool:
        """Whether the send buffer is full."""
        return self._waiting is not None

    # The client's progress, which the kernel knows before the client answers a ping

    def mark(self) -> None:
        """Remember the current progress, for `has_read` and `has_received`."""
        self._marked_acknowledged_bytes = self._written_bytes - self._unacknowledged_bytes
        self._marked_unsent_bytes = self._unsent_bytes
        self._marked_sent_bytes = self._written_bytes - self._marked_unsent_bytes

    @property
    def has_read(self) -> bool:
        """Whether the client has certainly read data since the last `mark`.

        The client has read data if its receive buffer was full at the mark and more data was sent
        since. Acknowledged bytes would prove nothing, because the client's kernel acknowledges them
        before the program reads them, and perhaps late (RFC 9293, 3.8.6.3).
        """
        sent_bytes = self._written_bytes - self._unsent_bytes
        return self._marked_unsent_bytes > 0 and sent_bytes > self._marked_sent_bytes

    @property
    def has_received(self) -> bool:
        """Whether the client's machine has received all data, or at least some since `mark`."""
        pending_bytes = self._unacknowledged_bytes
        return (
            not pending_bytes
            or self._written_bytes - pending_bytes > self._marked_acknowledged_bytes
        )

    @property
    def _unacknowledged_bytes(self) -> int:
        """Number of unacknowledged bytes in the buffers of the transport and the socket."""
        return self._transport.get_write_buffer_size() + self._kernel_bytes(termios.TIOCOUTQ)

    @property
    def _unsent_bytes(self) -> int:
        """Number of unsent bytes in the buffers of the transport and the socket."""
        return self._transport.get_write_buffer_size() + self._kernel_bytes(_UNSENT)

    def _kernel_bytes(self, ioctl_code: int) -> int:
        if self._raw_socket is not None:
            with suppress(OSError, ValueError):  # the socket is closed, or the ioctl is unknown
                answer = fcntl.ioctl(self._raw_socket.fileno(), ioctl_code, bytes(4))
                return int.from_bytes(answer, sys.byteorder)
        return 0

    def flush(self, *, is_last: bool = False) -> None:
        """Send the collected messages if there is room. Only the last flush waits for no turn."""
        self._is_flush_scheduled = False
        if self._waiting is not None:
            return
        out = self._out
        answers = self._answers
        if not out:
            return
        if self._socket.closed or self._transport.is_closing():
            self.drop()
            return
        if self.session_bytes > _QUICK_BYTES and not is_last and self._turns.is_spent():
            self._is_flush_scheduled = True
            self._turns.for_each(SendQueue.flush, [self])
            return
        if self.session_bytes > _TOGETHER_BYTES:
            self._send_in_parts()
            return

        self._out = []
        self._answers = 0
        self.session_bytes = 0
        self._send(out)
        self._on_answers_gone(answers)

    def drop(self) -> None:
        """Drop all messages, because the connection is lost."""
        answers = self._answers
        self._out = []
        self._answers = 0
        self.session_bytes = 0
        if self._waiting is not None:
            self._waiting.cancel()
        self._on_answers_gone(answers)

    def end(self) -> None:
        """Drop all messages, also later ones, and forget the connection."""
        self.drop()
        self._on_answers_gone = _ignore
        self._on_stuck = _ignore

    def _send_in_parts(self) -> None:
        """Send large sessions in frames of their own, and only while there is room."""
        out = self._out
        position = 0
        answers = 0
        while position < len(out) and self._waiting is None:
            part = [out[position]]
            size_bytes = _session_bytes(out[position])
            while position + len(part) < len(out):
                more_bytes = _session_bytes(out[position + len(part)])
                if size_bytes + more_bytes > _TOGETHER_BYTES:
                    break
                part.append(out[position + len(part)])
                size_bytes += more_bytes

            position += len(part)
            answers += sum(1 for message in part if hasattr(message, "seq"))
            self.session_bytes -= size_bytes
            self._send(part)

        self._out = out[position:]
        self._answers -= answers
        self._on_answers_gone(answers)

    def _send(self, out: list[Any]) -> None:
        for frame in self._codec.encode(out, self._frame_bytes):
            self._write(self._opcode, frame)
            self._metrics.frames_out += 1
            self._metrics.bytes_out += len(frame)

    def _write(self, opcode: int, data: bytes) -> None:
        """Write a frame. If this fills the send buffer, later messages wait until it has room."""
        head = frame_head(opcode, len(data))
        if len(data) < _COPIED_BYTES_MAX:
            self._transport.write(head + data)
        else:
            self._transport.write(head)
            self._transport.write(data)
        self._written_bytes += len(head) + len(data)
        if self._waiting is None and self._transport.get_write_buffer_size() > _BUFFER_BYTES_MAX:
            self._waiting = self._loop.create_task(self._wait())

    async def _wait(self) -> None:
        """Wait until the send buffer has room; call `on_stuck` if it does not drain."""
        # `draining` is never cancelled, because that would cancel other waits for the same buffer.
        draining = asyncio.ensure_future(self._drain())
        draining.add_done_callback(_retrieve)
        try:
            if not await self._drains_in_time(draining):
                self._on_stuck()
                return
        except ConnectionError:
            return  # `Connection` notices the lost connection while reading
        finally:
            self._waiting = None

        ping_data, self._ping_data = self._ping_data, None
        if ping_data is not None:
            self.pong(ping_data)
        self.flush()

    async def _drains_in_time(self, draining: asyncio.Future[None]) -> bool:
        """Wait for `draining`. Returns False if the client received nothing for too long."""
        checks_left = _CHECKS
        pending_bytes = self._unacknowledged_bytes
        while checks_left:
            await asyncio.wait([draining], timeout=self._timeout_s / (_CHECKS + 1))
            if draining.done():
                draining.result()
                return True
            now_bytes = self._unacknowledged_bytes
            checks_left = _CHECKS if now_bytes < pending_bytes else checks_left - 1
            pending_bytes = now_bytes
        return False

    async def _drain(self) -> None:
        transport = self._transport
        while not transport.is_closing() and transport.get_write_buffer_size() > _BUFFER_BYTES_MAX:
            await self._writer.drain()
            await asyncio.sleep(0.001)  # the transport's buffer may not be updated yet

    def abort(self) -> None:
        """Close the connection at once, and drop unsent messages."""
        self._transport.abort()


def _ignore(*_: object) -> None:
    """Do nothing: the connection is gone."""


def _retrieve(done: asyncio.Future[None]) -> None:
    """Read the exception, so that asyncio does not warn that it was never retrieved."""
    if not done.cancelled():
        done.exception()


def _session_bytes(out: Any) -> int:  # noqa: ANN401 - any answer or push
    match out:
        case RevisionAnswer():  # the most frequent case
            return 0
        case SessionAnswer() if out.session.chunks is UNSET:  # only a part of the session
            messages_bytes = sum([len(message.data) for message in out.session.messages or ()])
            return messages_bytes + len(out.session.value or b"")
        case LinkedAnswer():
            return sum([len(view.data or b"") for view in out.linked])
        case SessionAnswer() | SessionPush():
            starts = out.session.starts
            return out.session.size_bytes + (sum(map(len, starts)) if starts else 0)
        case SessionsAnswer():
            return sum([session.size_bytes for session in out.sessions])
        case MessagePush():
            return len(out.data)
        case OutputAnswer() if out.output:
            return _OUTPUT_BYTES
        case _:
            return 0

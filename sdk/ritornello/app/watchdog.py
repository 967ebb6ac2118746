"""A small process that outlives a single worker, and stores the sessions of the worker if it dies.

The cluster cannot tell a dead worker from a broken connection, but a child process can: it gets
another parent. This file runs as a script, and imports the client only after a death, so that it
needs little memory. It never imports the user's program. Windows has no watchdog.

The worker sends lines of JSON. Each line changes some of the `_Fields`.
"""

import json
import os
import select
import signal
import socket
import struct
import sys
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from ritornello.functions.backend.access import AppBackend

STORE_S = 10  # time for storing the sessions, after which they wait for their leases
_POLL_S = 0.2
_TOKEN_S = 60.0  # interval for passing on a token that a function returns
_SEND_WAIT = struct.pack("ll", 0, 50_000)  # seconds and microseconds
_SEND_BYTES = 256 * 1024  # the default of macOS is 8 KiB
_REASON = "the worker's process died"

_Fields = dict[str, Any]  # `urls`, `token`, `trust`, and the connection of each link's number


class Watchdog:
    """Starts the watchdog process from the worker, and keeps it informed."""

    def __init__(self, backend: AppBackend) -> None:
        """Start the process. Raises OSError."""
        import subprocess  # noqa: PLC0415 - the script does not need it

        from ritornello.common.interpreter import python  # noqa: PLC0415

        self._socket, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(  # noqa: S603 - this file
                (python(), "-P", __file__, str(os.getpid())),
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,  # signals to the worker's group must not reach it
            )
        self._stop_renewing = tell_cluster(backend, self._tell)
        # Limit the wait only now, because the first line can be long.
        limit_send_wait(self._socket)

    def dismiss(self) -> None:
        """End the process, because the worker ends or starts again."""
        self._stop_renewing()
        self._process.kill()
        self._process.wait()
        self._socket.close()

    def _tell(self, fields: _Fields) -> None:
        with suppress(OSError):  # the watchdog has gone, or does not read
            self._socket.sendall(json.dumps(fields).encode() + b"\n")


def limit_send_wait(sender: socket.socket) -> None:
    """Make sending fail soon if the other process does not read. macOS ignores MSG_DONTWAIT."""
    with suppress(OSError):  # macOS raises this if the other process has gone
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _SEND_WAIT)
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BYTES)


def tell_cluster(backend: AppBackend, tell: Callable[[_Fields], None]) -> Callable[[], None]:
    """Keep another process informed of how to reach the cluster, and of this one's connections.

    Returns a function that stops passing on new tokens.
    """
    from ritornello.transport.core import process  # noqa: PLC0415 - the script does not need it

    def on_connected(link: int, addresses: str, name: str) -> None:
        tell({str(link): name and f"{name} {addresses}"})

    def renew(token: Callable[[], str | None]) -> None:
        while not stopped.is_set():
            with suppress(Exception):  # the client reports the error
                tell({"token": token()})
            stopped.wait(_TOKEN_S)

    stopped = threading.Event()
    token = backend.token
    tls = backend.tls
    tell({"urls": backend.addresses.split(","), "trust": _trust_of(tls)})
    if callable(token):
        threading.Thread(target=renew, args=(token,), daemon=True).start()
    else:
        tell({"token": token})
    process.watch_connections(on_connected)
    return stopped.set


def backend_of(fields: _Fields) -> AppBackend:
    """The cluster that `tell_cluster` has described."""
    import ssl  # noqa: PLC0415 - only after a death

    from ritornello.functions.backend.access import AppBackend  # noqa: PLC0415
    from ritornello.functions.values.secrets import Secrets  # noqa: PLC0415
    from ritornello.limits import Options  # noqa: PLC0415

    tls = None
    if fields["trust"] is not None:  # trust nobody whom the worker did not trust
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authorities, tls.verify_flags = fields["trust"]
        if authorities:
            tls.load_verify_locations(cadata=bytes.fromhex(authorities))
    return AppBackend(fields["urls"], fields.get("token"), tls, Options(), None, Secrets(None))


def _trust_of(tls: ssl.SSLContext | None) -> tuple[str, int] | None:
    """The authorities that the worker trusts, and its flags for verifying certificates."""
    if tls is None:
        return None
    try:
        return b"".join(tls.get_ca_certs(binary_form=True)).hex(), tls.verify_flags
    except NotImplementedError:  # a context of `truststore`, which trusts what the system does
        return None


def _listen(worker: int) -> _Fields:
    """Read what the worker says, until it has ended.

    A step may close the socket, and a fork keeps it open, so a new parent is the better proof. But
    if `sys.executable` is a script that starts Python, the worker has never been the parent.
    """
    fields: _Fields = {}
    rest = b""
    is_open = True
    is_child = os.getppid() == worker
    while True:
        has_ended = os.getppid() != worker if is_child else not (is_open and _exists(worker))

        # After the worker's end, read the lines that are left, but wait for no more.
        if select.select([0] if is_open else [], [], [], 0 if has_ended else _POLL_S)[0]:
            piece = os.read(0, 1 << 16)
            is_open = bool(piece)
            *lines, rest = (rest + piece).split(b"\n")
            for line in lines:
                fields |= json.loads(line)
        elif has_ended:
            return fields


def _exists(process: int) -> bool:
    try:
        os.kill(process, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True


def _main() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # systemd sends it to each process of a service
    fields = _listen(int(sys.argv[1]))
    consumers = [name for link, name in fields.items() if link.isdigit() and name]
    if not consumers:  # the worker has closed its connections
        return
    if sys.platform != "win32":
        signal.alarm(2 * STORE_S)  # ends this process if even the import or the log hangs
    import logging  # noqa: PLC0415 - only after a death

    from ritornello.app.dead_workers import Loss, take_over  # noqa: PLC0415

    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
    # Hide the watchdog's own connection messages from the user.
    logging.root.handlers[0].addFilter(
        lambda record: record.levelno > logging.INFO or record.module == "dead_workers"
    )
    take_over(backend_of(fields), Loss(consumers, _REASON), STORE_S)


if __name__ == "__main__":
    _main()

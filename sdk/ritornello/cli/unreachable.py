"""Warns early that no node answers, while the client keeps trying."""

import socket
import time
from collections.abc import Iterable
from threading import Thread, Timer
from urllib.parse import urlsplit

import click

from ritornello.cli import output
from ritornello.transport.nodes import folder_of, node_urls

_LOOK_AFTER_S = 0.1  # most commands have ended by then
_CONNECT_S = 0.4  # connect timeout
_SILENT = "it does not answer"

_PORTS = {"http": 80, "https": 443}


def warn_if_unreachable(urls: tuple[str, ...], timeout_s: float) -> None:
    """Warn if no node answers. Checked only if the command is still running after a moment."""

    def look() -> None:
        problems = _problems(node_urls(urls))
        if all(problems.values()) and not timer.finished.is_set():  # `timer.cancel` sets `finished`
            nodes = ", ".join(f"{url} ({why})" for url, why in problems.items())
            output.note(f"ritornello: no answer from {nodes}; trying for {timeout_s:g} s")

    timer = Timer(_LOOK_AFTER_S, look)
    timer.daemon = True
    timer.start()
    click.get_current_context().call_on_close(timer.cancel)


def _problems(urls: Iterable[str]) -> dict[str, str]:
    """Why each node does not answer; empty if it answers."""
    problems = dict.fromkeys(urls, _SILENT)

    def ask(url: str) -> None:
        problems[url] = _problem(url)

    # Use threads, because the lookup of a host name has no timeout.
    threads = [Thread(target=ask, args=(url,), daemon=True) for url in problems]
    for thread in threads:
        thread.start()

    end_s = time.monotonic() + _CONNECT_S
    for thread in threads:
        thread.join(max(end_s - time.monotonic(), 0))
    return problems.copy()


def _problem(url: str) -> str:
    if folder_of(url):
        return ""  # the client starts a folder's server itself

    parts = urlsplit(url)
    address = (parts.hostname or "", parts.port or _PORTS[parts.scheme])
    try:
        with socket.create_connection(address, _CONNECT_S) as connection:
            if parts.scheme == "http":  # a node that hangs still accepts connections
                connection.sendall(f"GET /livez HTTP/1.0\r\nHost: {parts.netloc}\r\n\r\n".encode())
                connection.recv(1)
    except TimeoutError:
        return _SILENT
    except OSError as error:
        return error.strerror or str(error)
    return ""

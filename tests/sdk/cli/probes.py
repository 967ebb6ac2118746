"""Probes a worker's health endpoint."""

import time
from http.client import HTTPConnection

from tests.sdk.cli.commands import LONG_S

IMPATIENT = """
import ritornello.cli.processes.health
ritornello.cli.processes.health.STUCK_S = 0.1
"""


def probe(port: int, path: str) -> str:
    """The status and the body."""
    connection = HTTPConnection("127.0.0.1", port, timeout=LONG_S)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return f"{answer.status} {answer.read().decode().strip()}"
    except ConnectionError:
        return "closed"
    finally:
        connection.close()


def wait_for(port: int, path: str, *parts: str) -> None:
    """Probe until the answer has all these parts."""
    end_s = time.monotonic() + LONG_S / 2
    while True:
        answer = probe(port, path)
        if all(part in answer for part in parts):
            return
        assert time.monotonic() < end_s, answer
        time.sleep(0.02)

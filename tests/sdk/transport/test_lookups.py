"""Programs end at once, even if a name server does not answer."""

import subprocess
import sys

import pytest

from tests.sdk.cli.commands import LONG_S

pytestmark = pytest.mark.live


# The lookup prints a line when it returns, so the output shows whether the program waited for it.
HANGS = f"""
import socket, sys, time
def getaddrinfo(*_, **__):
    time.sleep({LONG_S})
    print("looked up", file=sys.stderr)
    raise socket.gaierror(socket.EAI_AGAIN, "no name server")
socket.getaddrinfo = getaddrinfo
URL = "http://ritornello.invalid:7601"
"""

SYNC = """
import ritornello.sync
with ritornello.sync.Client(URL) as client:
    try:
        client.new("ship", after=0, timeout=0.1)
    except ritornello.errors.DeadlineExceeded:
        sys.exit(5)
"""

ASYNC = """
import asyncio, ritornello
async def main():
    async with ritornello.Client(URL) as client:
        try:
            await client.cluster(timeout=0.1)
        except ritornello.errors.DeadlineExceeded:
            sys.exit(5)
asyncio.run(main())
"""

COMMAND = """
from ritornello.cli.entry import main
sys.argv = ["ritornello", "--url", URL, "--timeout", "0.6", "status"]
main()
"""


@pytest.mark.parametrize("program", [SYNC, ASYNC, COMMAND], ids=["sync", "asyncio", "command"])
def test_a_program_ends_before_its_lookups(program: str) -> None:
    done = subprocess.run(  # noqa: S603 - our own program
        [sys.executable, "-c", HANGS + program],
        capture_output=True,
        text=True,
        timeout=2 * LONG_S,
        check=False,
    )
    assert done.returncode == 5, done.stderr
    assert "looked up" not in done.stderr
    if program is COMMAND:
        assert "no answer from http://ritornello.invalid:7601 (it does not answer)" in done.stderr

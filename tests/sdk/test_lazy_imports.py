"""The client in a program whose imports are all lazy."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
import ritornello

app = ritornello.App(sys.argv[1])

@app.handler("double")
async def double(session, number: int) -> int:
    return 2 * number

@app.sync.function
def negate(number: int) -> int:
    return -number

with app.sync.working():
    print(double.sync.new(2).result(), negate.start(2).result())
"""


@pytest.mark.live
def test_an_app_works(ritornello_server):
    command = [sys.executable, "-X", "lazy_imports=all", "-c", PROGRAM, ritornello_server.url]
    assert subprocess.check_output(command, text=True, timeout=120) == "4 -2\n"  # noqa: S603

"""Ctrl-C while the command is still loading."""

import subprocess
import sys

import pytest

from tests.sdk.cli.commands import LONG_S

pytestmark = pytest.mark.live

INTERRUPTED_IMPORT = """
import sys
from importlib.metadata import entry_points

def interrupt(event, arguments):
    if event == "import" and arguments[0] == "msgspec":
        raise KeyboardInterrupt

sys.addaudithook(interrupt)
entry_points(group="console_scripts")["ritornello"].load()()
"""


def test_ctrl_c_during_the_import_prints_no_traceback():
    command = (sys.executable, "-c", INTERRUPTED_IMPORT, "--help")
    ended = subprocess.run(command, capture_output=True, timeout=LONG_S, check=False)  # noqa: S603 - our own text
    assert (ended.returncode, ended.stderr) == (130, b"")

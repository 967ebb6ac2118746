"""The command `demo`."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.live


def test_the_demo_closes_what_it_opens():
    command = [sys.executable, "-W", "always::ResourceWarning", "-m", "ritornello", "demo"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)  # noqa: S603
    assert "was killed" in done.stdout
    assert "ResourceWarning" not in done.stderr

"""Only the command needs the libraries of the extra `cli`."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.live

LIBRARIES = ["click", "psutil", "rich", "watchfiles"]

WORKER = """
import ritornello.sync

app = ritornello.sync.App(URL)

@app.function
def ship() -> str:
    return "shipped"

with app.working():
    print(ship.start().result())
"""


def run_without(libraries: list[str], program: str) -> subprocess.CompletedProcess[str]:
    hiding = f"import sys; sys.modules.update(dict.fromkeys({libraries}))\n"
    command = [sys.executable, "-c", hiding + program]
    return subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - ours


def test_a_worker_runs_without_the_extra(ritornello_server) -> None:
    ended = run_without(LIBRARIES, f"URL = {ritornello_server.url!r}\n{WORKER}")
    assert ended.stdout == "shipped\n", ended.stderr


@pytest.mark.parametrize("library", LIBRARIES)
def test_the_command_names_the_extra_if_a_library_is_missing(library: str) -> None:
    ended = run_without([library], "from ritornello.cli.entry import main; main()")
    assert ended.returncode == 2
    assert "pip install 'ritornello[cli]'" in ended.stderr

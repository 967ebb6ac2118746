"""`ritornello work` and `ritornello run` as the first process of a container."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ritornello.sync import Client
from tests.api.servers import Running
from tests.sdk.cli.commands import LONG_S

pytestmark = pytest.mark.live


# Creates an orphan process that exits at once, then lists all zombies.
LEAVES_ONE_BEHIND = "(sleep 0 &); sleep 0.5; grep -ls 'State:.Z' /proc/[0-9]*/status; exit 100"

SHOP = """
import logging, sys, ritornello
logging.basicConfig(stream=sys.stdout, level=logging.INFO)
app = ritornello.App()

@app.function
async def ship() -> None: ...
"""


@pytest.mark.needs("root")
def test_it_reaps_orphans_of_commands(
    node: Running, client: Client, theme: int, tmp_path: Path
) -> None:
    created = client.new(theme, b"-", after=0)
    with contained(
        node, tmp_path, "work", str(theme), "--", "sh", "-c", LEAVES_ONE_BEHIND
    ) as output:
        assert "parked" in next(output)
        assert client.get(created.id).data == b"-"


@pytest.mark.needs("root")
def test_it_forwards_signals_to_workers(node: Running, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    with contained(node, tmp_path, "run", "shop:app", "--processes", "2") as output:
        assert any("connected" in line for line in output)  # it may name other tests' runs first


@pytest.mark.needs("root")
def test_it_does_not_miss_a_signal_while_it_imports_the_client(tmp_path: Path) -> None:
    (tmp_path / "aiohttp.py").write_text("import os; os.kill(1, 15); os._exit(0)")
    command = (sys.executable, "-c", "import ritornello_command; ritornello_command.main()")
    done = subprocess.run(  # noqa: S603 - our own command
        ["unshare", "--pid", "--fork", "--kill-child", *command],  # noqa: S607
        cwd=tmp_path,
        timeout=LONG_S,
        check=False,
    )
    assert done.returncode == 128 + signal.SIGTERM


@contextmanager
def contained(node: Running, folder: Path, *words: str) -> Iterator[Iterator[str]]:
    """Run a command as process 1 of a container. Finally, SIGTERM must stop the command cleanly."""
    with subprocess.Popen(  # noqa: S603 - our own command
        [
            *("unshare", "--pid", "--fork", "--mount-proc", "--kill-child"),
            *(sys.executable, "-m", "ritornello.cli", "--url", node.url, *words),
        ],
        stdout=subprocess.PIPE,
        text=True,
        cwd=folder,
    ) as process:
        try:
            assert process.stdout is not None
            yield process.stdout
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
            os.kill(int(children), signal.SIGTERM)
            assert process.wait(LONG_S) == 0
        finally:
            process.kill()

"""Programs for `ritornello run`, and ways to watch and interrupt them."""

import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ritornello.sync import Client
from tests.sdk.cli.commands import Shell

WITH_A_LOOP = """
import asyncio, os, ritornello
app = ritornello.App()

async def begin(call, *args):
    print(f"begun {{os.getpid()}}\\n", end="", flush=True)  # in one piece, even without a buffer
    if waiting := call(*args):
        await waiting

@app.function(name="run_{theme}")
async def work(seconds: float) -> None:
    await app.step(begin, asyncio.sleep, seconds)
"""
WITH_THREADS = """
import os, time, ritornello.sync
app = ritornello.sync.App()

def begin(call, *args):
    print(f"begun {{os.getpid()}}\\n", end="", flush=True)  # in one piece, even without a buffer
    call(*args)

@app.function(name="run_{theme}")
def work(seconds: float) -> None:
    app.step(begin, time.sleep, seconds)
"""


class Program:
    """A file with one function, and the command that runs it."""

    def __init__(self, shell: Shell, client: Client, theme: int, folder: Path) -> None:
        self.name = f"run_{theme}"
        self.file = folder / "shop.py"
        self._shell, self._client, self._theme = shell, client, theme

    def write(self, text: str = WITH_A_LOOP, more: str = "") -> None:
        self.file.write_text(text.format(theme=self._theme) + more)

    def start(self, key: str, seconds: float) -> str:
        call = f'{{"function": "{self.name}", "args": [{seconds}]}}'
        return self._client.new(self.name, call.encode(), key=key, after=0).id

    @contextmanager
    def run(self, *options: object) -> Iterator[subprocess.Popen[str]]:
        """Run the program, with standard error merged into its standard output."""
        given = {"cwd": self.file.parent, "stderr": subprocess.STDOUT}
        with self._shell.begin("run", "shop:app", *options, **given) as process:
            yield process


def press_ctrl_c(process: subprocess.Popen[str]) -> None:
    """Send SIGINT after a pause, since signals in quick succession count as one."""
    time.sleep(0.12)
    process.send_signal(signal.SIGINT)


def wait_for_line(process: subprocess.Popen[str], pattern: str) -> re.Match[str]:
    """Read lines until one matches the pattern."""
    assert process.stdout is not None
    lines = []
    for line in process.stdout:
        lines.append(line)
        if found := re.search(pattern, line):
            return found
    raise AssertionError(f"no line matches {pattern}: {lines}")

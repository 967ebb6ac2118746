"""Starts and stops the programs that a benchmark compares, and measures their CPU time."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import IO, Any, TypeVar

START_TIMEOUT_S = 120.0  # for RabbitMQ on a busy machine
STOP_TIMEOUT_S = 15.0

_POLL_S = 0.05
_TICKS = os.sysconf("SC_CLK_TCK")
T = TypeVar("T")


class SystemFailed(Exception):
    """A program of a system failed. The message includes the last lines of its log."""


def compile_c(source: Path, directory: Path) -> Path:
    """Compile a program into a directory. Returns its path."""
    compiler = shutil.which("cc")
    if compiler is None:
        raise SystemFailed("cc is missing; install a C compiler, such as gcc")
    program = directory / source.stem
    subprocess.run([compiler, "-O2", "-o", program, source], check=True)  # noqa: S603 - ours
    return program


@asynccontextmanager
async def running(
    command: list[str],
    log: Path,
    environment: dict[str, str] | None = None,
    **how: Any,  # noqa: ANN401 - Popen's
) -> AsyncIterator[Process]:
    """Run a program. At the end, stop it and its children with SIGTERM, then SIGKILL."""
    with log.open("ab") as output:
        process = await _begin(command, output, {**os.environ, **(environment or {})}, how)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
        try:
            await asyncio.wait_for(process.wait(), STOP_TIMEOUT_S)
        except TimeoutError:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()


async def _begin(
    command: list[str], output: IO[bytes], environment: dict[str, str], how: dict[str, Any]
) -> Process:
    how = {"stdout": output, **how}
    return await asyncio.create_subprocess_exec(
        *command, stderr=output, env=environment, start_new_session=True, **how
    )


async def first(find: Callable[[], T | None], process: Process, log: Path) -> T:
    """Call `find` until it returns a result. Raises `SystemFailed` if the program cannot start."""
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            while process.returncode is None:
                with suppress(OSError):  # the program does not listen yet
                    if (found := find()) is not None:
                        return found
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        pass
    raise SystemFailed(f"a server did not start:\n{last_words(log)}")


async def ask_program(process: Process, command: dict[str, Any], timeout_s: float) -> Any:  # noqa: ANN401 - JSON
    """Send a line of JSON to a client program, and decode the next line that it prints."""
    assert process.stdin is not None and process.stdout is not None  # noqa: S101, PT018 - for mypy
    process.stdin.write(json.dumps(command).encode() + b"\n")
    try:
        line = await asyncio.wait_for(process.stdout.readline(), timeout_s)
    except TimeoutError:
        raise SystemFailed(f"`{command['do']}` took over {timeout_s:g} s") from None
    if not line:
        raise SystemFailed("the client exited unexpectedly")
    return json.loads(line)


def last_words(log: Path) -> str:
    """The last lines of a program's log."""
    return log.read_text(encoding="utf-8", errors="replace")[-2_000:]


def cpu_s(processes: Iterable[int]) -> float:
    """The CPU time of processes and their children so far."""
    total = 0.0
    for one in processes:
        try:
            # Skip the name, which may contain spaces. Then sum the times of the process itself and
            # of its children that have exited.
            fields = Path(f"/proc/{one}/stat").read_text(encoding="ascii").rpartition(")")[2]
            total += sum(map(int, fields.split()[11:15])) / _TICKS
            for task in Path(f"/proc/{one}/task").iterdir():
                total += cpu_s(map(int, (task / "children").read_text(encoding="ascii").split()))
        except FileNotFoundError, ProcessLookupError:
            continue  # the process has just exited, so its time counts for its parent
    return total

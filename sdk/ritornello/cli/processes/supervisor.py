"""Several worker processes, and the parent that restarts them.

Each worker runs the same command again, and has a socket to its parent. Over this socket, the
worker tells the parent the name of each connection that it has to the cluster. When the worker
dies, the parent passes these names to another worker, which stores the sessions that the
connections hold. With `--health-bind`, the worker also reports its health there, and the parent
answers the probes. The parent stops workers with signals:

    SIGTERM   finish the current runs
    SIGQUIT   return the current runs
    SIGKILL   end at once

A worker ignores further SIGTERMs, because systemd sends SIGTERM to each worker too. A worker that
cannot handle its signal, for example because C code holds the GIL, is killed after its time.

With `--isolate`, a worker tells its connections to a `Killer` instead, over a second socket.
"""

import asyncio
import os
import signal
import socket
import sys
import threading
import time
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import NoReturn

import msgspec

from ritornello.app.dead_workers import Loss
from ritornello.app.watchdog import limit_send_wait
from ritornello.cli import INTERRUPTED
from ritornello.cli.processes import isolation
from ritornello.cli.processes.health import STARTING, Health, Team
from ritornello.cli.processes.killing import Killer
from ritornello.cli.processes.stopping import announce, soon, tell, when_told_to_end
from ritornello.cli.processes.wording import wording
from ritornello.common.clock import now_s
from ritornello.limits import Options, pause_s
from ritornello.runs.lines import one_line
from ritornello.transport.core import process as this_process

_VARIABLE = "RITORNELLO_WORKER"

# The lines that a worker sends to its parent
_LOADED = b"loaded\n"  # the program is imported
_ONLY_HANDLERS = b"handlers\n"  # the app has no functions
_EXIT = b"exit "  # followed by the seconds that the worker needs after the grace period
_HEALTH = b"health "  # followed by JSON

# Timeout for reading the last lines of a dead worker. Without it, the parent could wait for ever,
# because a child process of the worker may keep the socket open.
_LAST_S = 0.5
_POLL_S = 1.0  # interval for checking whether a worker is stopped
_STEADY_S = 60.0  # if a worker lives longer, the next restart delay is short again
_SIGNALLED = 128  # a killed process exits with this status plus the signal's number
_PAUSES = Options(backoff_min_s=1.0, backoff_max_s=60.0)

# Saved at the start, because the program may change its arguments and environment.
_COMMAND = (sys.executable, *sys.orig_argv[1:])
_ENVIRONMENT = dict(os.environ)


def begin_again() -> NoReturn:
    """Restart this command, in the same process."""
    with suppress(OSError, ValueError):  # the stream is closed
        sys.stdout.flush()
    os.execve(_COMMAND[0], _COMMAND, _ENVIRONMENT)  # noqa: S606 - the same command


class WorkerProcess:
    """The place of this process among the workers, and the socket to its parent."""

    def __init__(self, number: int, parent: socket.socket) -> None:
        self.number = number
        self._parent = parent
        limit_send_wait(parent)
        this_process.on_connected = self._on_connected

    def loaded(self, on_loss: Callable[[Loss], object], exit_s: float) -> None:
        """Tell the parent that the program is imported, and listen to the parent from then on.

        `on_loss` is called in its own thread when another worker has died. When the parent has
        gone, this process gets SIGTERM. The parent waits `exit_s` longer than the grace period.
        """
        self._tell(_EXIT + f"{exit_s}\n".encode())
        if not wording.has_functions:
            self._tell(_ONLY_HANDLERS)
        self._tell(_LOADED)
        threading.Thread(target=self._follow, args=(on_loss,), daemon=True).start()

    def report(self, health: Health) -> None:
        """Tell the parent the health of this worker."""
        self._tell(_HEALTH + msgspec.json.encode(health) + b"\n")

    def _on_connected(self, link: int, addresses: str, name: str) -> None:
        consumer = f"{name} {addresses}" if name else ""
        self._tell(f"{link} {consumer}\n".encode())

    def _tell(self, line: bytes) -> None:
        with suppress(OSError):  # the parent has gone, or does not read
            self._parent.send(line)

    def _follow(self, on_loss: Callable[[Loss], object]) -> None:
        try:
            with suppress(ConnectionError):
                for line in self._parent.makefile("rb"):
                    loss = msgspec.json.decode(line, type=Loss)
                    threading.Thread(target=on_loss, args=(loss,), daemon=True).start()
        finally:
            os.kill(os.getpid(), signal.SIGTERM)


def claim_process() -> WorkerProcess | None:
    """The place of this process among the workers, or None if there is only one worker."""
    # Remove the variable, because the program's child processes must not inherit it.
    variable = os.environ.pop(_VARIABLE, None)
    if variable is None:
        return None
    number, _, descriptor = variable.partition(":")
    return WorkerProcess(int(number), socket.socket(fileno=int(descriptor)))


class Workers:
    """The parent's side: starts, replaces and stops the worker processes."""

    def __init__(self, team: Team, grace_s: float, *, isolates: bool = False) -> None:
        self._team = team
        self._isolates = isolates

        self._killers: dict[int, Killer] = {}  # each worker's latest killer, by the worker's number
        self._replaced: set[int] = set()  # workers that stay ready while their next process starts
        self._grace_s = grace_s
        self._exit_s = 2 * Options().close_s  # a default, until a worker reports its value
        self._running: dict[Process, asyncio.StreamWriter] = {}
        # The encoded `Loss` of each dead worker, by its number. The worker's replacement gets it.
        self._losses: dict[int, bytes] = {}

        self._stop_count = 0  # number of times that the workers were told to end
        self._is_ending = asyncio.Event()
        self._has_loaded = asyncio.Event()

    async def keep(self, count: int) -> int:
        """Run this number of workers until they are stopped. Returns the highest exit status."""
        loop = asyncio.get_running_loop()
        when_told_to_end(lambda times: soon(loop, self._end, times))

        # One worker starts first, so that an error in the program is reported once.
        statuses = [asyncio.ensure_future(self._keep(1))]
        loaded = asyncio.ensure_future(self._has_loaded.wait())
        await asyncio.wait((loaded, *statuses), return_when="FIRST_COMPLETED")
        loaded.cancel()
        if self._has_loaded.is_set():
            statuses += [
                asyncio.ensure_future(self._keep(number)) for number in range(2, count + 1)
            ]
        return max(await asyncio.gather(*statuses))

    async def _keep(self, number: int) -> int:
        """Run a worker, and replace it when it dies. Returns the last status, as in a shell."""
        random = Random()  # noqa: S311 - jitter needs no secure numbers
        failures = 0
        while not self._is_ending.is_set():
            begun_s = time.monotonic()
            status = await self._run(number)
            if self._is_ending.is_set() or not self._has_loaded.is_set():
                # Report only an unexpected signal. The reason for any other end is already known.
                if status < 0 and not self._stop_count:
                    tell(f"worker {number} {_describe_exit(status)}")
                return status if status >= 0 else _SIGNALLED - status

            # An isolated worker that ended during a run, or at `--max-runs`, is replaced at once.
            if number in self._replaced:
                failures = 0
                continue

            failures = 0 if time.monotonic() - begun_s > _STEADY_S else failures
            wait_s = pause_s(_PAUSES, failures, random)
            failures += 1
            tell(f"worker {number} {_describe_exit(status)}; restarting it in {wait_s:.1f} s")
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._is_ending.wait()
        return 0

    async def _run(self, number: int) -> int:
        """Run a worker. Returns its exit status, or the negative number of a signal."""
        ours, theirs = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=ours)
        killer_socket, isolation_socket = socket.socketpair()
        with theirs, isolation_socket:
            isolation_env = (
                {isolation.VARIABLE: str(isolation_socket.fileno())} if self._isolates else {}
            )
            process = await asyncio.create_subprocess_exec(
                *_COMMAND,
                env={**_ENVIRONMENT, _VARIABLE: f"{number}:{theirs.fileno()}", **isolation_env},
                pass_fds=(theirs.fileno(), *map(int, isolation_env.values())),
                # Without a terminal: Ctrl-C only reaches the parent, and a step that uses the
                # terminal does not get the worker stopped as a background job.
                stdin=DEVNULL if os.isatty(0) else None,
                start_new_session=True,
            )

        self._running[process] = writer
        if self._isolates:
            self._killers[number] = Killer(process.pid, killer_socket)
        else:
            killer_socket.close()
        if self._stop_count:  # the parent was told to end before this worker started
            self._signal(process)
        writer.write(self._losses.pop(number, b""))

        consumers: dict[bytes, str] = {}  # the names of the worker's connections, by link
        listening = asyncio.ensure_future(self._listen(number, reader, consumers))
        watching = asyncio.ensure_future(_report_stops(number, process))
        status = await process.wait()
        watching.cancel()
        del self._running[process]

        if self._isolates:
            status = await self._clean_up(number, status)
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_S):
                await listening
        writer.close()
        if number not in self._replaced:
            self._team.note(number, STARTING)

        if self._stop_count and -status in {signal.SIGTERM, signal.SIGQUIT}:
            return 0  # the worker had no signal handlers yet
        if consumers:  # the worker has not closed its connections, whatever its exit status says
            self._report(
                number, Loss(list(consumers.values()), f"the worker {_describe_exit(status)}")
            )
        return status

    async def _clean_up(self, number: int, status: int) -> int:
        """Store the run of an isolated worker that has ended.

        Returns the worker's exit status. A deliberate kill does not count as an error.
        """
        killer = self._killers[number]
        if (loss := await killer.clean_up(f"the worker {_describe_exit(status)}")) is not None:
            self._report(number, loss)
        if killer.is_planned:
            self._replaced.add(number)
        else:
            self._replaced.discard(number)

        busy = killer.busy
        if busy is None:
            return status
        if not killer.is_killed:
            tell(f"worker {number} {_describe_exit(status)}, in {busy.label}")
            return status
        tell(f"worker {number}: killed {busy.label}: {one_line(busy.kill.reason)}")
        return INTERRUPTED if busy.kill.cause == "shutdown" else 0

    async def _listen(
        self, number: int, reader: asyncio.StreamReader, consumers: dict[bytes, str]
    ) -> None:
        """Read what a worker sends, until it ends."""
        with suppress(ConnectionError):
            async for line in reader:
                if line == _LOADED:
                    self._has_loaded.set()
                elif line == _ONLY_HANDLERS:
                    wording.has_functions = False
                elif not line.endswith(b"\n"):
                    break  # a truncated name may equal the name of another connection
                elif line.startswith(_EXIT):
                    self._exit_s = float(line[len(_EXIT) :])
                elif line.startswith(_HEALTH):
                    health = msgspec.json.decode(line[len(_HEALTH) :], type=Health)
                    # A worker in `_replaced` keeps its old health until its new process is ready.
                    if not health.not_ready:
                        self._replaced.discard(number)
                    if number not in self._replaced:
                        self._team.note(number, health)
                else:
                    link, _, name = line[:-1].partition(b" ")
                    if name:
                        consumers[link] = name.decode()
                    else:
                        consumers.pop(link, None)

    def _report(self, number: int, loss: Loss) -> None:
        """Let the oldest worker store the sessions of a dead one.

        The worker that replaces the dead one does the same again. This helps if the oldest worker
        dies too, or if the cluster handed out another session before it noticed that the dead
        worker's connection was closed.
        """
        line = msgspec.json.encode(loss) + b"\n"
        self._losses[number] = line
        for writer in list(self._running.values())[:1]:
            writer.write(line)

    def _end(self, times: int) -> None:
        self._stop_count = times
        self._is_ending.set()
        self._team.is_stopping = True
        announce(times)

        for killer in self._killers.values():
            killer.stop_s = now_s() + self._grace_s * (times == 1)
        for process in self._running:
            self._signal(process)
        wait_s = self._grace_s * (times == 1) + self._exit_s + _POLL_S
        asyncio.get_running_loop().call_later(wait_s, self._kill)

    def _kill(self) -> None:
        for process in self._running:
            _send(process, signal.SIGKILL)
        for process in self._running:
            tell(f"the worker with the process id {process.pid} has not exited in time: killing it")

    def _signal(self, process: Process) -> None:
        match self._stop_count:
            case 1:
                _send(process, signal.SIGTERM)
            case 2:
                _send(process, signal.SIGQUIT)
            case _:
                _send(process, signal.SIGKILL)


def _send(process: Process, number: signal.Signals) -> None:
    # Not `send_signal`: in older versions of Python, it loses the status of an ended process.
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.kill(process.pid, number)


async def _report_stops(number: int, process: Process) -> None:
    """Print a note when a signal has suspended a worker, which cannot report that itself."""
    with suppress(ChildProcessError):  # the worker has ended
        while True:
            await asyncio.sleep(_POLL_S)
            if os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG):  # noqa: ASYNC222 - never blocks
                tell(f"worker {number} is stopped by a signal, until: kill -CONT {process.pid}")


def _describe_exit(status: int) -> str:
    if status >= 0:
        return f"exited with status {status}"
    names = {member.value: member.name for member in signal.Signals}
    advice = ", maybe because memory ran out" if -status == signal.SIGKILL else ""
    return f"was killed by {names.get(-status, f'signal {-status}')}{advice}"

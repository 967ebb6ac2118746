"""Run the command line in tests."""

import contextlib
import logging
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import msgspec
from click.testing import CliRunner

from ritornello.cli.main import ritornello

LONG_S = 60.0

_STOPPING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_COMMAND = (sys.executable, "-m", "ritornello.cli")


@dataclass(frozen=True, slots=True)
class Result:
    """The exit status and the output of a command."""

    status: int
    out: str
    errors: str
    data: bytes = b""

    @property
    def rows(self) -> list[list[str]]:
        """The lines of the output, split into columns."""
        return [line.split("\t") for line in self.out.splitlines()]

    @property
    def json(self) -> Any:
        """The output, parsed as one line of JSON."""
        return msgspec.json.decode(self.out)

    @property
    def jsons(self) -> list[Any]:
        """The output, parsed as lines of JSON."""
        return [msgspec.json.decode(line) for line in self.out.splitlines()]


class Shell:
    """Runs `ritornello` commands against a node."""

    def __init__(self, url: str) -> None:
        self.url = url

    def __call__(self, *arguments: object, stdin: bytes = b"", url: str | None = None) -> Result:
        """Run a command in this process, without a terminal. An empty `url` omits `--url`."""
        given = self.url if url is None else url
        nodes = ("--url", given) if given else ()
        words = [*nodes, *map(str, arguments)]
        # Workers set their handlers for the rest of their process.
        handlers = {one: signal.getsignal(one) for one in _STOPPING}
        worker_log = logging.getLogger("ritornello.worker")  # `work` silences it
        level = worker_log.level
        try:
            found = CliRunner().invoke(ritornello, words, input=stdin, prog_name="ritornello")
        finally:
            worker_log.setLevel(level)
            for one, handler in handlers.items():
                if signal.getsignal(one) is not handler:
                    signal.signal(one, handler)
        if found.exception is not None and not isinstance(found.exception, SystemExit):
            raise found.exception
        return Result(found.exit_code, found.stdout, found.stderr, found.stdout_bytes)

    def good(self, *arguments: object, stdin: bytes = b"") -> Result:
        """Run a command that must succeed."""
        found = self(*arguments, stdin=stdin)
        assert found.status == 0, found
        return found

    @contextlib.contextmanager
    def begin(self, *arguments: object, **given: Any) -> Iterator[subprocess.Popen[str]]:
        """Run a command in its own process. If it is still running at the end, it is killed."""
        process = subprocess.Popen(  # noqa: S603 - our own command
            [*_COMMAND, "--url", self.url, *map(str, arguments)],
            text=True,
            **{
                "stdin": subprocess.DEVNULL,
                "stdout": subprocess.PIPE,
                "stderr": subprocess.PIPE,
                **given,
            },
        )
        try:
            yield process
        finally:
            process.kill()
            process.wait()  # not `communicate`: child processes may keep the pipes open
            for stream in (process.stdout, process.stderr):
                if stream is not None:
                    stream.close()

    def at_terminal(self, *arguments: object, typed: bytes = b"") -> Result:
        """Run a command at a terminal, with `typed` as its input."""
        leader, follower = pty.openpty()
        os.write(leader, typed)
        try:
            with self.begin(
                *arguments, stdin=follower, stdout=follower, stderr=follower
            ) as process:
                os.close(follower)
                output = b""
                with contextlib.suppress(OSError):  # the terminal is closed
                    while piece := os.read(leader, 1 << 16):
                        output += piece
                return Result(process.wait(LONG_S), output.decode(), "")
        finally:
            os.close(leader)

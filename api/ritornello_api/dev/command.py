"""`ritornello-server dev`: runs a local cluster in one terminal."""

import asyncio
import os
import re
import secrets
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import click

from ritornello_api.dev.chaos import chaos as let_happen
from ritornello_api.dev.chaos import minority
from ritornello_api.dev.local_cluster import (
    HTTP_PORT,
    HTTP_PORT_MAX,
    DevError,
    LocalCluster,
    NotReadyError,
    PortInUseError,
    check_count,
)
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.telemetry.logs import wants_colours

Say = Callable[[str], None]

_SEED_END = 2**32

# The beginning of a line in a node's log: the time, perhaps in colour. Such lines already contain
# the node's name.
_LOG_LINE = re.compile(r"(?:\033\[[0-9;]*m)*\d\d:\d\d:\d\d\.\d{3}")

_BOLD = "\033[1m"
_RESET = "\033[0m"


@click.command("dev")
@click.option(
    "--nodes", type=int, help="The number of nodes: 1, or 3 or more.  [default: 3, or as before]"
)
@click.option(
    "--directory",
    default="ritornello-dev",
    show_default=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="Where all nodes store their data. An existing cluster continues with its data.",
)
@click.option(
    "--http-port",
    default=HTTP_PORT,
    show_default=True,
    type=click.IntRange(0, HTTP_PORT_MAX),
    help="The HTTP port of the first node. The others use the next ports. 0: free ports.",
)
@click.option("--chaos", is_flag=True, help="Kill or pause nodes at random, at most a minority.")
@click.option(
    "--seed", type=int, help="With --chaos: a previously printed seed, to reproduce its failures."
)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[-- FLAGS OF SERVE...]")
def dev(
    nodes: int | None,
    directory: Path,
    http_port: int,
    chaos: bool,  # noqa: FBT001 - a flag
    seed: int | None,
    arguments: tuple[str, ...],
) -> None:
    """Run a cluster on this machine, with all nodes in this terminal. Not for production.

    Ctrl-C stops the cluster gracefully, and a second Ctrl-C immediately. Any `serve` flags after --
    apply to every node. The nodes ignore settings in environment variables.
    """
    if seed is not None and not chaos:
        raise click.UsageError("--seed requires --chaos")
    if chaos and seed is None:
        seed = secrets.randbelow(_SEED_END)

    printer = Printer()
    try:
        if nodes is not None:
            check_count(nodes)
        cluster = LocalCluster(
            directory,
            nodes=nodes,
            http_port=http_port,
            arguments=arguments,
            environment=printer.environment,
            on_line=printer.line,
        )
        status = asyncio.run(_run(cluster, seed, printer))
    except PortInUseError as error:
        click.echo(f"error: {error}; use another --http-port", err=True)
        sys.exit(ExitStatus.LISTEN)
    except NotReadyError as error:
        click.echo(f"error: the cluster does not recover: {error}", err=True)
        sys.exit(ExitStatus.UNEXPECTED)
    except (DevError, OSError) as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(ExitStatus.SETTINGS)
    sys.exit(status)


async def _run(cluster: LocalCluster, seed: int | None, printer: Printer) -> int:
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()

    def on_signal() -> None:
        if not stopping.is_set():
            stopping.set()
        else:
            printer.say("stopping at once")
            cluster.hurry()

    cluster.prepare()
    if seed is not None and not minority(len(cluster.nodes)):
        await cluster.stop()
        raise DevError("--chaos needs a cluster that can lose a node; use --nodes 3")

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # Under `nohup`, SIGHUP is ignored, and must stay so.
        if number is not signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            loop.add_signal_handler(number, on_signal)
    for line in head(cluster, seed):
        printer.say(line)

    try:
        await cluster.start()
        tasks = {
            asyncio.ensure_future(stopping.wait()),
            asyncio.ensure_future(printer.output_closed.wait()),
            asyncio.ensure_future(cluster.hopeless()),
            asyncio.ensure_future(_attend(cluster, seed, printer.say)),
        }
        done, rest = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in rest:
            task.cancel()
        await asyncio.wait(rest)
        stopping.set()  # so that the next Ctrl-C stops the nodes at once
    finally:
        printer.say("stopping all nodes; press Ctrl-C again to stop them at once")
        await cluster.stop()
    printer.say("stopped")

    for node in cluster.nodes.values():
        # A node that failed for good is the cause of any other error, so its status wins.
        if node.hopeless is not None:
            return node.hopeless
    for task in done:
        task.result()  # raises the error of `_attend`
    return ExitStatus.STOPPED


async def _attend(cluster: LocalCluster, seed: int | None, say: Say) -> None:
    """Report when the cluster is ready, then kill and pause nodes. Ends only with an error."""
    begin_s = time.monotonic()
    while True:
        try:
            await cluster.wait_until_ready()
            break
        except DevError as error:
            say(f"{error}; still waiting")
    say(f"ready after {time.monotonic() - begin_s:.1f} s")
    if seed is not None:
        await let_happen(cluster, seed, say)
    await asyncio.Event().wait()


def head(cluster: LocalCluster, seed: int | None) -> list[str]:
    """The first lines of output: the cluster's addresses, and commands to try."""
    count = len(cluster.nodes)
    lines = [
        f"open {cluster.urls[0]} in a browser to see the console",
        f"a cluster of {count} node{'s' if count > 1 else ''} in {cluster.directory}",
        *(f"  {node.name}  {node.url}" for node in cluster.nodes.values()),
        "create a session and list it:",
        f"  curl -d 'ship it' '{cluster.urls[0]}/v1/themes/ship/sessions?repeat_after=0'",
        f"  curl {cluster.urls[-1]}/v1/themes/ship/sessions",
    ]
    if seed is not None:
        lines.append(
            f"chaos, seed {seed}: kills and pauses up to {minority(count)} nodes at a time"
        )
    lines.append("press Ctrl-C to stop; the same command continues with the same data")
    return lines


class Printer:
    """Writes the output of all nodes to one terminal, line by line."""

    def __init__(self) -> None:
        self._colours = wants_colours(sys.stdout)
        self._dev = f"{_BOLD}dev{_RESET}   " if self._colours else "dev   "
        self.output_closed = asyncio.Event()  # set when standard output was closed

    @property
    def environment(self) -> dict[str, str]:
        """The environment of the nodes: they use colours if this terminal does."""
        others = {
            name: value
            for name, value in os.environ.items()
            if name not in {"NO_COLOR", "FORCE_COLOR"}
        }
        return {**others, ("FORCE_COLOR" if self._colours else "NO_COLOR"): "1"}

    def line(self, node: str, text: str) -> None:
        """Write a line from a node, or from the cluster itself (`dev`)."""
        if node == "dev":
            self.say(text)
        elif _LOG_LINE.match(text):
            self._write(text)
        else:  # such as a line of a traceback, which does not have the node's name
            self._write(f"{node} | {text}")

    def say(self, text: str) -> None:
        """Write a line from this command."""
        self._write(self._dev + text)

    def _write(self, text: str) -> None:
        try:
            sys.stdout.write(text + "\n")
            sys.stdout.flush()
        except BrokenPipeError:
            self.output_closed.set()

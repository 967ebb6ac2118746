"""Shows how a run survives the death of its worker."""

import inspect
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryFile
from textwrap import indent
from threading import Thread

import click

from ritornello.cli import demo_shop, output

_INTERRUPTED_STEP = "pack the parcel"
_END_S = 10.0  # how long to wait for the workers to stop
_RUN_S = 60.0

_NEXT = """
The label was printed once, and the interrupted step was done again.

What next? Write such a function in a file shop.py, with an app like this:

  app = ritornello.sync.App()

Start a server and a worker. Then start runs from any program, with ship.start(...):

  ritornello-server serve
  ritornello run shop:app

`docs/python/functions.md` in the repository has the rest."""


@click.command()
def demo() -> None:
    """See how a run survives a worker crash.

    Starts a server and two workers on this machine for a few seconds, and then removes their data.

    \b
    Example:
      ritornello demo
    """
    # Only this command needs these modules, and they take a while to import.
    from ritornello.testing.cluster import Cluster, NodeFailed  # noqa: PLC0415
    from ritornello.testing.found import ServerMissing  # noqa: PLC0415

    try:
        output.say("Starting a server and two workers ...")
        with Cluster(1) as cluster, _workers(cluster.urls[0]):
            _show(cluster.urls)
    except (ServerMissing, NodeFailed) as error:
        raise click.ClickException(str(error)) from None
    output.say(_NEXT)


def _show(urls: list[str]) -> None:
    source = inspect.getsource(demo_shop.ship.__wrapped__)
    output.say(f"They run this function:\n\n{indent(source, '  ')}")

    demo_shop.app._join(tuple(urls), None, None)
    output.say("$ python -c 'from shop import ship; ship.start(\"1 Main Street\")'")

    run = demo_shop.ship.start("1 Main Street", key="order-1")
    returned = run.result(timeout=_RUN_S)
    output.say(f"The run has returned {returned!r}.")


def _follow(workers: subprocess.Popen[str]) -> None:
    """Print the output of the workers, and kill the first worker at `_INTERRUPTED_STEP`."""
    has_killed = False
    for line in workers.stdout or ():
        output.say(f"  {output.plain(line.rstrip())}")
        step = re.match(r"worker (\d+): (.*)", line)
        if step and step[2] == _INTERRUPTED_STEP and not has_killed:
            has_killed = True
            os.kill(int(step[1]), signal.SIGKILL)
            output.say(f"  worker {step[1]} was killed, in the middle of this step")

    # The reader closes the pipe, because a close in another thread could break its read.
    if workers.stdout is not None:
        workers.stdout.close()


@contextmanager
def _workers(url: str) -> Iterator[None]:
    """Run two workers, with a parent that notices when one of them dies."""
    command = ("-m", "ritornello", "--url", url, "run", f"{demo_shop.__name__}:app")
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith("RITORNELLO_")
    }
    environment.pop("PYTHONUNBUFFERED", None)  # otherwise, the lines of the workers could mix

    with TemporaryFile("w+", encoding="utf-8") as log:
        process = subprocess.Popen(  # noqa: S603 - this command
            [sys.executable, *command, "--processes", "2"],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
        )
        follower = Thread(target=_follow, args=(process,), daemon=True)
        follower.start()

        try:
            try:
                yield
            finally:
                process.terminate()
                process.wait(_END_S)
                follower.join(_END_S)
        except BaseException:
            log.seek(0)
            output.note(log.read().rstrip())
            raise

"""Runs the example: `python -m examples.webhooks`.

Without --urls, the example starts a cluster of three nodes on this machine, which runs until
Ctrl-C. A second Ctrl-C stops the example at once.
"""

import argparse
import asyncio
import contextlib
import secrets
import shutil
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from examples.webhooks.events import Event, NoHistoryError, read_history
from examples.webhooks.producer import RefusedEventError
from examples.webhooks.story import ExampleError, Plan, deliver
from ritornello import RitornelloError
from ritornello_api.dev import HTTP_PORT, DevError, LocalCluster, PortInUseError
from ritornello_api.dev.chaos import chaos

_ROOT = Path(__file__).resolve().parents[2]
_FAILED = 1


def _say(text: str) -> None:
    print(text, flush=True)


def _of_node(node: str, text: str) -> None:
    """Print the most interesting log lines of the nodes."""
    if node == "dev" or " leads in term " in text:
        _say(f"  [{node}] {text}")


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m examples.webhooks",
        description="Deliver webhooks to a flaky receiver.",
    )
    parser.add_argument(
        "--urls", help="URLs of a running cluster, comma-separated (default: start a local one)"
    )
    parser.add_argument("--nodes", type=int, default=3, help="size of the local cluster (3)")
    parser.add_argument(
        "--http-port", type=int, default=HTTP_PORT, help="HTTP port of the first local node"
    )
    parser.add_argument(
        "--directory",
        type=Path,
        help="data directory of the local nodes (default: a temporary one, removed at the end)",
    )
    parser.add_argument("--chaos", action="store_true", help="kill and pause the local nodes")
    parser.add_argument("--seed", type=int, help="seed of --chaos, to repeat a run")
    parser.add_argument(
        "--repository", type=Path, default=_ROOT, help="git repository whose history is delivered"
    )
    parser.add_argument("--events", type=int, default=1_000, help="maximum number (1000)")
    parser.add_argument("--per-second", type=float, default=40, help="events per second (40)")
    parser.add_argument(
        "--trouble", type=float, default=0.3, help="share of deliveries that fail, 0 to 1"
    )
    parser.add_argument("--once", action="store_true", help="exit when all events are delivered")
    return parser.parse_args()


async def _run(arguments: argparse.Namespace, events: list[Event], folder: Path) -> int:
    """Run the example until it is done, or stopped by a signal. Returns the exit status."""
    cluster = None
    if not arguments.urls:
        directory = arguments.directory or folder / "cluster"
        cluster = LocalCluster(
            directory, nodes=arguments.nodes, http_port=arguments.http_port, on_line=_of_node
        )
    stopping = asyncio.Event()
    early_stops: list[asyncio.Future[None]] = []

    def asked() -> None:
        if not stopping.is_set():
            stopping.set()
        elif cluster is not None:
            _say("stopping at once")
            # The workers may still be stopping. A cluster that runs would restart its nodes.
            early_stops.append(asyncio.ensure_future(cluster.stop()))
            cluster.hurry()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number is not signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # nohup
            asyncio.get_running_loop().add_signal_handler(number, asked)
    acting = asyncio.ensure_future(_act(arguments, events, folder, cluster))
    asking = asyncio.ensure_future(stopping.wait())
    await asyncio.wait({acting, asking}, return_when=asyncio.FIRST_COMPLETED)
    asking.cancel()
    if acting.done():
        return acting.result()
    _say("stopping; press Ctrl-C again to stop at once")
    acting.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await acting
    await asyncio.gather(*early_stops)
    _say("stopped")
    return 0


async def _act(
    arguments: argparse.Namespace, events: list[Event], folder: Path, cluster: LocalCluster | None
) -> int:
    """Start a cluster if necessary, and run the example on it. Returns the exit status."""
    plan = Plan([], events, folder / "receiver.jsonl", arguments.per_second, arguments.trouble)
    if cluster is None:
        return await _deliver(arguments, replace(plan, urls=arguments.urls.split(",")))
    cluster.prepare()
    _say(f"Open {cluster.urls[0]} in a browser to watch.")
    async with cluster:
        await cluster.wait_until_ready()
        _say(f"{len(cluster.urls)} nodes are ready: {', '.join(cluster.urls)}")
        plan = replace(plan, urls=cluster.urls)
        if not arguments.chaos:
            return await _deliver(arguments, plan)
        seed = secrets.randbelow(1_000_000) if arguments.seed is None else arguments.seed
        _say(f"chaos: killing and pausing nodes at random (repeat this with --seed {seed})")
        delivering = asyncio.ensure_future(_deliver(arguments, plan))
        chaos_task = asyncio.ensure_future(chaos(cluster, seed, lambda text: _say(f"  {text}")))
        try:
            await asyncio.wait({delivering, chaos_task}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (delivering, chaos_task):
                task.cancel()
            await asyncio.wait({delivering, chaos_task})
        if not chaos_task.cancelled():
            chaos_task.result()  # raises an error if the cluster did not recover
        return delivering.result()


async def _deliver(arguments: argparse.Namespace, plan: Plan) -> int:
    """Deliver all events, and print the report. Without --once, keep the cluster running."""
    keys = len({event.key for event in plan.events})
    _say(f"{len(plan.events)} events with {keys} keys, from the history of the repository")
    report = await deliver(plan, _say)
    _say("")
    for line in report.lines():
        _say(line)
    if report.problems:
        return _FAILED
    if not arguments.once:
        _say("")
        _say("The cluster runs until Ctrl-C. Try:")
        _say(f"    {plan.urls[0]} in a browser")
        _say(f"    curl -d 'ship it' '{plan.urls[0]}/v1/themes/ship/sessions?repeat_after=0'")
        _say(f"    curl {plan.urls[-1]}/v1/themes/ship/sessions")
        await asyncio.Event().wait()
    return 0


def main() -> int:
    """Run the example, and return the exit status."""
    arguments = _arguments()
    if arguments.urls and (arguments.chaos or arguments.directory):
        print("--chaos and --directory cannot be used with --urls", file=sys.stderr)
        return 2
    folder = Path(tempfile.mkdtemp(prefix="ritornello-webhooks-"))
    try:
        run = secrets.token_hex(8)
        events = read_history(arguments.repository, arguments.events, run)
        return asyncio.run(_run(arguments, events, folder))
    except PortInUseError as error:
        print(
            f"webhooks: {error}. Find the process with: ss -ltnp 'sport = :{error.port}'. Stop it, "
            "or use another port: .venv/bin/python -m examples.webhooks --http-port N",
            file=sys.stderr,
        )
        return _FAILED
    except (NoHistoryError, ExampleError, RefusedEventError, RitornelloError, DevError) as error:
        print(f"webhooks: {error}", file=sys.stderr)
        return _FAILED
    finally:
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())

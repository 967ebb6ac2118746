"""Chooses the functions of a worker, by `--function` and `--queue`."""

import logging
import threading
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

import click

from ritornello.errors import RitornelloError
from ritornello.functions.parts import AppParts
from ritornello.functions.world.routes import Routes, parsed
from ritornello.sync.front import iterated

_log = logging.getLogger("ritornello")

_OTHERS_S = 5.0  # time for the other workers of a deployment to start


def choose(parts: AppParts, functions: Sequence[str], queues: Sequence[str]) -> None:
    """Let the app's workers take only these functions and queues. Without any, they take all."""
    each = {one.name: {one.name} for one in parts.definitions}
    parts.chosen = _named("function", functions, each) | _named("queue", queues, parts.queues)


def _named(noun: str, given: Sequence[str], known: Mapping[str, Collection[str]]) -> set[str]:
    found: set[str] = set()
    for text in given:
        for name in [text] if text in known else map(str.strip, text.split(",")):
            if name not in known:
                others = f"its {noun}s are {', '.join(sorted(known))}"
                advice = others if known else "it has none, so use --function"
                raise click.UsageError(f"the app has no {noun} {name!r}; {advice}")
            found.update(known[name])
    return found


def warn_of_untaken(parts: AppParts) -> None:
    """In a moment, name the functions that neither this worker takes, nor another live one."""

    def look() -> None:
        with suppress(RitornelloError):  # the cluster's own warning remains
            listed = Routes(parts.sync.client).listed("/v1/functions", "functions", {})
            declared = [parsed(one, dict) for one in iterated(listed)]
            taken = parts.chosen | {one["name"] for one in declared if one["worker_count"]}
            queues = {name: queue for queue, names in parts.queues.items() for name in names}
            options = {
                f"--queue {queues[one.name]}" if one.name in queues else f"--function {one.name}"
                for one in parts.definitions
                if one.name not in taken
            }
            if options:
                needed = " ".join(sorted(options))
                _log.warning("some runs have no live worker: start one with %s", needed)

    if parts.chosen:
        timer = threading.Timer(_OTHERS_S, look)
        timer.daemon = True
        timer.start()

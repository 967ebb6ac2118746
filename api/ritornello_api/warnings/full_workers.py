"""The warning about sessions and runs that wait because all their workers are full."""

import asyncio
from collections import defaultdict
from itertools import islice

from ritornello_api.node.gateway import Gateway
from ritornello_api.runs.journals import Pacer, read
from ritornello_api.warnings import rules
from ritornello_api.warnings.rules import ClusterWarning

_RUNS_MAX = 1000  # running runs to read


async def full_workers(gateway: Gateway, late: set[int]) -> tuple[set[int], ClusterWarning | None]:
    """Find the late themes with only full workers, and the step or handler that fills these."""
    full: dict[str, set[int]] = {}  # the themes of each worker
    for worker in list(gateway.state.workers.values()):
        if late and worker.worker_id in gateway.state.workers:
            themes = gateway.worker_themes.of(worker)
            if not 0 < worker.slots <= gateway.state.pulse(worker.worker_id).active:
                late = late - themes
            # The record of a dead worker stays for a while, but its runs are no longer active.
            elif (
                late & themes
                and sum(view.active for view in gateway.themes(themes)) >= worker.slots
            ):
                full[worker.name] = themes
            await asyncio.sleep(0)

    names = [name for name, themes in full.items() if late & themes]
    if not names:
        return set(), None

    served = set[int]().union(*(full[name] for name in names))
    blocked = late & served
    functions = set(filter(gateway.is_declared, served))
    warning = rules.of_full_workers(names, are_runs=blocked <= functions)
    theme_names = {name: _names_of(gateway, full[name]) for name in names}

    busiest = max(gateway.themes(served), key=lambda view: view.active, default=None)
    if busiest is not None and busiest.theme not in functions:
        label = str(gateway.theme_label(busiest.theme))
        return blocked, rules.of_busy_handler(warning, label, theme_names)

    pacer = Pacer()
    steps: dict[tuple[str, str], list[int]] = defaultdict(list)
    for theme, chunks in list(islice(gateway.held_data(functions), _RUNS_MAX)):
        timeline = await read(chunks, pacer)
        if timeline and timeline.slow and timeline.worker in names:
            since_ms, step = min(timeline.slow.values())
            steps[gateway.state.theme_name(theme), step].append(since_ms)
    if steps:
        warning = rules.of_slow_steps(warning, steps, gateway.time_ms, theme_names)
    return blocked, warning


def _names_of(gateway: Gateway, themes: set[int]) -> set[str]:
    return {str(gateway.theme_label(theme)) for theme in themes}

# ruff: noqa: T201 - a program of its own: it prints its result
"""Try many random functions, or one:

python -m tests.sdk.functions.generator --seeds 10000 --first 0
python -m tests.sdk.functions.generator --seed 4711

After a failure, it shows the smallest function that fails too.
"""

import argparse
import sys
import time
from collections import Counter
from random import SystemRandom

from tests.sdk.functions.generator import endings
from tests.sdk.functions.generator.changed import trials as changed
from tests.sdk.functions.generator.clock import Wrong
from tests.sdk.functions.generator.oracle import trials as oracle

SEED_MAX = 2**40
PROGRESS = 250  # seeds between two lines


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.sdk.functions.generator",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seeds", type=int, default=1000, help="number of seeds (default 1000)")
    parser.add_argument("--first", type=int, help="the first seed (default random)")
    parser.add_argument("--seed", type=int, help="try only this seed")
    arguments = parser.parse_args()
    first = arguments.first
    if first is None:
        first = SystemRandom().randrange(SEED_MAX)
    seeds = range(first, first + arguments.seeds)
    if arguments.seed is not None:
        seeds = range(arguments.seed, arguments.seed + 1)
    outcomes: Counter[str] = Counter()
    for done, seed in enumerate(seeds, 1):
        for part in (changed, oracle, endings):
            try:
                outcomes[part.check(seed)] += 1
            except Wrong as error:
                print(f"seed {seed}: {error}", flush=True)
                print(part.explained(seed))
                return 1
        if not done % PROGRESS:
            print(f"up to seed {seed}: {time.process_time():.0f} s of CPU", flush=True)
    print(f"{len(seeds)} seeds: no failure")
    for outcome, times in sorted(outcomes.items()):
        print(f"{times:>7} runs {outcome}")
    return 0


sys.exit(main())

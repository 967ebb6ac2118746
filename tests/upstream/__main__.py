"""Runs the integration tests of Celery and kombu with our broker.

A test that does not pass runs with Redis too. `exceptions.py` says which must fail.
"""

import argparse
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import groupby
from math import ceil
from pathlib import Path
from tempfile import TemporaryDirectory

from ritornello.testing import Cluster
from tests.upstream.exceptions import BROKEN, DIFFERENT, LEFT_OUT
from tests.upstream.suites import LOGS, collect, fetch, run
from tests.upstream.verdict import MANUAL, problem_of, problems_of_lists

PASSED_MIN = 400  # with fewer, tests are skipped or not found
SHARD_TESTS = 30
SHARDS_AT_ONCE = 8  # the tests mostly wait
TRIES = 6  # as in Celery's own CI, because many tests have races or short timeouts
BY_CHANCE_MAX = 20  # more failures have a real cause, and trying them again could take hours

Results = dict[str, str]


def shards_of(tests: list[str]) -> list[list[str]]:
    """Files share no process, because some change Celery's global state."""
    shards = []
    for _, group in groupby(tests, lambda one: one.partition("::")[0]):
        of_file = list(group)
        count = ceil(len(of_file) / SHARD_TESTS)
        shards += [of_file[first::count] for first in range(count)]
    return sorted(shards, key=len, reverse=True)


def results_of(
    run_shard: Callable[[list[str]], Results], tests: list[str], must_fail: Collection[str]
) -> Results:
    results = Results()
    with ThreadPoolExecutor(SHARDS_AT_ONCE) as pool:
        for found in pool.map(run_shard, shards_of(tests)):
            results |= found
    for _ in range(TRIES - 1):
        failed = [one for one in tests if results[one] == "failed" and one not in must_fail]
        if len(failed) > BY_CHANCE_MAX:
            break
        for test in failed:
            print("Once more, alone:", test, flush=True)  # noqa: T201
            results |= run_shard([test])
    return results


def check(root: Path, words: str) -> list[str]:
    fetch(root)
    tests = collect(root)
    found = problems_of_lists(tests, MANUAL.read_text("utf-8"))
    wanted = [one for one in tests if words in one and one not in LEFT_OUT]
    print(f"{len(tests)} tests, of which {len(wanted)} run", flush=True)  # noqa: T201
    with Cluster(1) as cluster:
        node = cluster.urls[0].replace("http", "ritornello", 1)
        ours = results_of(partial(run, root, node), wanted, DIFFERENT | BROKEN)
    counts = Counter(ours.values())
    print("With Ritornello:", dict(counts), flush=True)  # noqa: T201
    others = [one for one in wanted if ours[one] != "passed"]
    with_redis = results_of(partial(run, root, None), others, BROKEN)
    print("The rest with Redis:", dict(Counter(with_redis.values())))  # noqa: T201
    if not wanted or (not words and counts["passed"] < PASSED_MIN):
        found.append(f"only {counts['passed']} tests have passed")
    found += filter(None, (problem_of(one, ours[one], with_redis.get(one)) for one in wanted))
    return found


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.upstream", description=__doc__)
    parser.add_argument("-k", dest="words", default="", help="only tests with this in their name")
    words = parser.parse_args().words
    if not shutil.which("redis-server"):
        sys.exit("Celery's tests need redis-server: install it, and put it on the PATH.")
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    with TemporaryDirectory(prefix="ritornello-") as root:
        found = check(Path(root).resolve(), words)
    if found:
        sys.exit("\n".join([*found, "Mend the code, or see tests/upstream/exceptions.py."]))


if __name__ == "__main__":
    main()

"""Runs CPython's own tests of asyncio as functions, each with a replay.

The tests come from the interpreter. One that fails in plain asyncio on the same loop does not
count. `exceptions.py` lists the tests that must fail.
"""

# ruff: noqa: T201 - it prints its results

import argparse
import asyncio
import faulthandler
import platform
import sys
import traceback
from collections import Counter
from collections.abc import Callable

import uvloop

from tests.cpython.bodies import PACKAGE, Body, bodies, has_tests
from tests.cpython.exceptions import EXCEPTIONS
from tests.cpython.trial import PATIENCE_S, durable, plain

LOOPS = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
# Python 3.11 has 191 bodies. Below these numbers, the collection has stopped working.
PASSED_MIN = 170
TIMERS_MIN = 80

NewLoop = Callable[[], asyncio.AbstractEventLoop]


def attempt(way: Callable, body: Body, new_loop: NewLoop) -> tuple[int | None, str]:
    """Return a result, or an error. The loop is new, because bodies change their loop."""
    faulthandler.dump_traceback_later(6 * PATIENCE_S, exit=True)  # if the loop itself hangs
    try:
        with asyncio.Runner(loop_factory=new_loop) as runner:
            return runner.run(way(body)), ""
    except Exception, asyncio.CancelledError:  # noqa: BLE001 - of any test
        return None, traceback.format_exc()
    finally:
        faulthandler.cancel_dump_traceback_later()


def check(loop: str, words: str) -> list[str]:
    """Run the bodies on one kind of loop, and return what is wrong."""
    found, counts = [], Counter()
    for body in bodies():
        if words not in body.name:
            continue
        if error := attempt(plain, body, LOOPS[loop])[1]:
            counts["plain"] += 1
            print(f"{body.name} does not count on {loop}: {error.splitlines()[-1]}", flush=True)
            continue
        timers, error = attempt(durable, body, LOOPS[loop])
        if body.name in EXCEPTIONS:
            counts["listed"] += 1
            if not error:
                found.append(f"{body.name} is listed, but passes")
        elif error:
            counts["failed"] += 1
            print(f"{body.name} fails on {loop}:\n{error}", flush=True)
            found.append(f"{body.name} fails")
        else:
            counts.update(passed=1, timers=timers)
    print(
        f"Python {platform.python_version()}, {loop}: {counts['passed']} bodies pass, with "
        f"{counts['timers']} replayed timers; {counts['failed']} fail, {counts['listed']} are "
        f"listed, and {counts['plain']} do not count",
        flush=True,
    )
    if not words and (counts["passed"] < PASSED_MIN or counts["timers"] < TIMERS_MIN):
        found.append(f"at least {PASSED_MIN} bodies must pass, with {TIMERS_MIN} timers")
    return [f"{loop}: {one}" for one in found]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.cpython", description=__doc__)
    parser.add_argument("-k", dest="words", default="", help="only tests with this in their name")
    parser.add_argument("--loop", choices=LOOPS, help="only on this event loop")
    said = parser.parse_args()
    if not has_tests():
        print(f"NOT TESTED: Python {platform.python_version()} lacks {PACKAGE}", file=sys.stderr)
        return
    loops = [said.loop] if said.loop else LOOPS
    if found := [one for loop in loops for one in check(loop, said.words)]:
        sys.exit("\n".join([*found, "Mend the code, or see tests/cpython/exceptions.py."]))


if __name__ == "__main__":
    main()

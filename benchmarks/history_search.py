"""Measures searches in a large history: `python -m benchmarks.history_search`.

It fills a file with 30 days of runs, of 100 functions. One function has half of the runs, and one
group has half of those. The last day has details. Then it asks for the first page of each filter,
and follows the cursor if the time limit has cut the page short. The goal is 100 ms for each page.

The file is in the cache of the operating system, unless you pass `--cold`.
"""

import argparse
import os
import statistics
import sys
import time
from contextlib import closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from msgspec.structs import replace

from benchmarks.machine import describe
from benchmarks.markdown import head, row
from benchmarks.status import MISSED_STATUS
from ritornello_cluster.history.file import HistoryFile
from ritornello_cluster.history.rows import (
    END_MAX,
    Details,
    FinalPhase,
    Query,
    Row,
    Summary,
    end_of,
    packed,
)
from ritornello_cluster.history.spans import Span
from ritornello_state.limits import DAY_MS, HOUR_MS

GOAL_MS = 100
BATCH = 500
PAGE = 100
FIRST_MS = 1_790_000_000_000
LAST_MS = FIRST_MS + 30 * DAY_MS
BUSY, RARE, SCHEDULED, LOOP, ABSENT = 1, 98, 99, 100, 101  # themes; the others are ordinary
ORDINARY = range(2, RARE)
DETAILS = packed(Details((bytes(600),)))


def summary_of(number: int, count: int, random: Random) -> Summary:
    ended_ms = FIRST_MS + (LAST_MS - FIRST_MS) * number // count
    id, parent, key = number + 10, 0, b"order-%d" % number
    group, outcome = f"customer-{random.randrange(10_000)}", FinalPhase.RETURNED
    failures, kind = 0, random.random()
    if number % (count // 30) == 7:
        theme, id, key, group = SCHEDULED, 1, b"schedule", ""
        outcome, failures = FinalPhase.FAILED, 3
    elif number % (count // 20) == 9:
        theme, group = RARE, "rare"
    elif kind < 0.25:
        theme, group = BUSY, "large"  # never fails
    elif kind < 0.5:
        theme, parent = BUSY, 3 + number // 1000
    elif kind < 0.55:
        theme, id, key, group, outcome = LOOP, 2, b"loop", "", FinalPhase.RESTARTED
    else:
        theme, failures = random.choice(ORDINARY), int(random.random() < 0.02)
        outcome = FinalPhase.CANCELLED if random.random() < 0.001 else outcome
    error = "ConnectionError: the bank does not answer" if failures else ""
    times = ended_ms - random.randrange(5000), ended_ms
    return Summary(end_of(number), id, theme, key, group, parent, *times, outcome, failures, error)


def fill(file: HistoryFile, count: int) -> None:
    random, cpu_s = Random(1), 0.0
    for start in range(0, count, BATCH):
        runs = [summary_of(one, count, random) for one in range(start, min(start + BATCH, count))]
        details = DETAILS if runs[0].ended_ms > LAST_MS - DAY_MS else None
        rows = [Row(one, details, END_MAX) for one in runs]
        span = Span(end_of(start), end_of(start + len(runs)), runs[0].ended_ms, runs[-1].ended_ms)
        begun_s = time.process_time()
        file.write(rows, span)
        cpu_s += time.process_time() - begun_s
    file.sync()
    print(f"Writing takes {cpu_s / count * 1e6:.0f} µs of CPU time for each run.")


def only(*themes: int) -> frozenset[int]:
    return frozenset(themes)


def queries(count: int) -> dict[str, Query]:
    few, many = only(2, 3, 4, 5, 6), only(*ORDINARY[::2])
    cancelled, skipped = frozenset([FinalPhase.CANCELLED]), frozenset([FinalPhase.SKIPPED])
    day = Query(since_ms=FIRST_MS + DAY_MS, until_ms=FIRST_MS + 2 * DAY_MS)
    return {
        "No filter": Query(),
        "A page in the middle": Query(before=end_of(count // 2)),
        "A busy function": Query(themes=only(BUSY)),
        "A rare function": Query(themes=only(RARE)),
        "An absent function": Query(themes=only(ABSENT)),
        "Failed": Query(failed=True),
        "Failed, four weeks ago": replace(day, failed=True),
        "Failed, of a function that never fails": Query(themes=only(BUSY), failed=True),
        "A rare phase": Query(outcomes=frozenset([FinalPhase.FAILED])),
        "An absent phase": Query(outcomes=skipped),
        "An old id": Query(id=15),
        "An id with many rounds": Query(id=2),
        "An id with many rounds, failed": Query(id=2, failed=True),
        "An old key": Query(key=b"order-5"),
        "An absent key": Query(key=b"absent"),
        "The rounds of a nightly schedule": Query(themes=only(SCHEDULED), key=b"schedule"),
        "An old parent": Query(parent=4),
        "An ordinary group": Query(group="customer-7"),
        "An ordinary group, failed": Query(group="customer-7", failed=True),
        "A rare group": Query(group="rare"),
        "An absent group": Query(group="absent"),
        "A large group": Query(group="large"),
        "A large group, four weeks ago": replace(day, group="large"),
        "A large group, failed": Query(group="large", failed=True),
        "A large group, a rare phase": Query(group="large", outcomes=cancelled),
        "A large group, another function": Query(group="large", themes=only(2)),
        "A large group, an absent key": Query(group="large", key=b"absent"),
        "A large group, an old parent": Query(group="large", parent=4),
        "A frequent key, a rare group": Query(key=b"loop", group="rare"),
        "A frequent key, a large group, none with both": Query(key=b"loop", group="large"),
        "An absent text, as key or group": Query(text="absent"),
        "Token for 2 rare functions": Query(themes=only(RARE, SCHEDULED)),
        "Token for 5 functions, a rare phase": Query(themes=few, outcomes=cancelled),
        "Token for 5 functions, an ordinary group": Query(themes=few, group="customer-7"),
        "Token for 5 functions, another's large group": Query(themes=few, group="large"),
        "Token for 48 functions, failed": Query(themes=many, failed=True),
        "Token for 48 functions, an ordinary group": Query(themes=many, group="customer-7"),
        "Token for 48 functions, another's large group": Query(themes=many, group="large"),
    }


def first_page(file: HistoryFile, query: Query) -> tuple[int, int]:
    """Search until a page is full. Returns the numbers of runs and of requests."""
    found, requests, cursor = 0, 0, query.before
    while not requests or (cursor is not None and found < PAGE):
        page = file.search(replace(query, before=cursor, limit=PAGE - found))
        found, requests, cursor = found + len(page.runs), requests + 1, page.cursor
    return found, requests


def forget(path: Path) -> None:
    """Drop a file from the cache of the operating system."""
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(path: Path, query: Query | None, rounds: int, *, is_cold: bool) -> list[float]:
    """The medians of runs, requests, ms and ms of CPU time. Without a query, of a chart."""
    found = []
    for _ in range(rounds):
        with closing(HistoryFile(str(path), "benchmark")) as file:  # SQLite's own cache is empty
            if is_cold:
                forget(path)
            begun_s, cpu_s = time.perf_counter(), time.process_time()
            if query is None:
                sizes = len(file.counts(BUSY, FIRST_MS, LAST_MS, 6 * HOUR_MS)), 1
            else:
                sizes = first_page(file, query)
            took_s = time.perf_counter() - begun_s, time.process_time() - cpu_s
            found.append((*sizes, *(one * 1000 for one in took_s)))
    return [statistics.median(column) for column in zip(*found, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=10_000_000, help="(default 10 million: 3 GB)")
    parser.add_argument("--rounds", type=int, default=5, help="(default 5)")
    parser.add_argument("--file", type=Path, help="keep the file here, and use it again")
    parser.add_argument("--cold", action="store_true", help="read everything from the disk")
    arguments = parser.parse_args()
    print(describe())
    with TemporaryDirectory() as folder:
        path = arguments.file or Path(folder, "history.db")
        with closing(HistoryFile(str(path), "benchmark")) as file:
            if not file.rows:
                fill(file, arguments.runs)
            count = file.rows
            print(f"{count:,} runs need {file.size_bytes / count:.0f} bytes each.")
        print(head("Filter", "Rows", "Requests", "Latency, ms", "CPU time, ms"))
        missed = []
        for name, query in {**queries(count), "The chart of a function": None}.items():
            figures = measure(path, query, arguments.rounds, is_cold=arguments.cold)
            print(row(name, *(f"{one:.0f}" for one in figures)), flush=True)
            if figures[2] >= GOAL_MS:
                missed.append(name)
    if missed:
        print(f"missed the goal of {GOAL_MS} ms: {'; '.join(missed)}", file=sys.stderr)
        sys.exit(MISSED_STATUS)


if __name__ == "__main__":
    main()

"""Writes a pickle of the client's public classes, and of values that programs keep or pass on.

Run it with a release's client: `PYTHONPATH=OLD/sdk python tests/formats/pickles.py FILE`.
"""

import pickle
import sys
from pathlib import Path

import ritornello
import ritornello.sync


def classes() -> dict[str, type]:
    return {
        f"{module.__name__}.{name}": value
        for module in (ritornello, ritornello.sync)
        for name in module.__all__
        if isinstance(value := getattr(module, name), type)
    }


def values() -> list[object]:
    attempt = {"session_id": "1-a", "theme": 7, "epoch": 2, "attempts": 1, "duration_s": 0.5}
    return [
        ritornello.WorkerOptions(),
        ritornello.WorkerOptions(concurrency=3, failures_max=100),
        ritornello.Handled(**attempt, verdict=ritornello.Store(60), error=None, is_lost=False),
        ritornello.Cleaned(1, 2, 3),
        ritornello.TooManyFailures("100 sessions have failed"),
        ritornello.NoVerdictWarning("no verdict"),
    ]


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(pickle.dumps((classes(), values())))

"""The events, which come from the history of a git repository.

Each file that a commit added, changed or deleted is one event, in the order of the commits. The
events of a file must arrive in order, so its path is the key. The file's top directory is the
customer. The data is realistic: hundreds of keys, of which a few have many events.
"""

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path

_MARK = "\x1e"  # separates commits, and never occurs in a path


@dataclass(frozen=True, slots=True)
class Event:
    """One change of one file. `number` counts the changes of the same file, from 1.

    `run` is the id of this run of the example. The next run has the same changes, but new events.
    """

    run: str
    customer: str
    key: str
    number: int
    commit: str
    what: str  # added, modified, deleted, ...
    subject: str


@dataclass(frozen=True, slots=True)
class Batch:
    """The payload of a session: undelivered events of one key, oldest first."""

    events: list[Event]


class NoHistoryError(Exception):
    """The folder has no git history."""


_WHAT = {"A": "added", "M": "modified", "D": "deleted", "T": "retyped"}


def read_history(repository: Path, limit: int, run: str) -> list[Event]:
    """The first `limit` events of a repository, for one run. Raises `NoHistoryError`."""
    command = ["git", "-C", str(repository), "log", "--reverse", "--no-renames", "-z"]
    command += ["--name-status", f"--format={_MARK}%H%x00%s"]
    try:
        found = subprocess.run(command, capture_output=True, check=True)  # noqa: S603 - fixed words and a path
    except (OSError, subprocess.CalledProcessError) as error:
        raise NoHistoryError(
            f"{repository} has no git history, which the events are made from; "
            "choose a clone of any repository with --repository"
        ) from error
    events = list(_parse(found.stdout.decode("utf-8", "replace"), run))
    if not events:
        raise NoHistoryError(f"the history of {repository} is empty")
    return events[:limit]


def _parse(text: str, run: str) -> Iterator[Event]:
    numbers: dict[str, count[int]] = {}
    for commit in text.split(_MARK)[1:]:
        name, subject, *changes = commit.strip("\0\n").split("\0")
        # `changes` alternates between a letter and a path.
        for letter, path in zip(changes[::2], changes[1::2], strict=False):
            customer, _, rest = path.partition("/")
            yield Event(
                run=run,
                customer=customer if rest else "(top)",
                key=path,
                number=next(numbers.setdefault(path, count(1))),
                commit=name[:10],
                what=_WHAT.get(letter.strip()[:1], "changed"),
                subject=subject.strip(),
            )

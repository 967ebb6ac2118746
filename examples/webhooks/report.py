"""Checks the receiver's journal against the events."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from examples.webhooks.events import Event
from examples.webhooks.journal import Attempt, Verdict, read

_SHOWN = 10  # maximum number of problems shown per kind


@dataclass(slots=True)
class Report:
    """The result of a run. `problems` is empty if everything arrived as it should."""

    events: int
    delivered: int
    again: int  # repeated deliveries, which are allowed: each event arrives at least once
    earlier: int = 0  # events of interrupted earlier runs
    late: int = 0
    overtaken: int = 0
    problems: list[str] = field(default_factory=list)

    def lines(self) -> list[str]:
        """The report as text."""
        arrived = f"{self.delivered} of {self.events} events arrived at least once"
        found = [f"{arrived}; {self.again} deliveries were repeated, because responses were lost"]
        if self.earlier:
            found.append(f"{self.earlier} events of an earlier run arrived, too")
        if self.late or self.overtaken:
            found.append(
                f"fencing rejected {self.late + self.overtaken} deliveries with a stale epoch: "
                f"{self.late} on arrival, {self.overtaken} during processing"
            )
        if not self.problems:
            found += [
                "the events of each key arrived in order",
                "no two workers had the same session at once",
                "the receiver accepted no delivery with a stale epoch",
            ]
        return found + [f"PROBLEM: {one}" for one in self.problems]


def judge(events: Sequence[Event], journal: Path) -> Report:
    """Compare the events with the journal."""
    attempts = list(read(journal))
    taken = [one for one in attempts if one.verdict is Verdict.TAKEN]
    verdicts = Counter(one.verdict for one in attempts)
    wanted = {(event.run, event.key, event.number) for event in events}
    first = list(dict.fromkeys((one.run, one.key, one.number) for one in taken))
    missing = sorted(wanted.difference(first))
    delivered = len(wanted) - len(missing)
    checks = (
        (f"event {number} of {key} never arrived" for _, key, number in missing),
        _disorder(first),
        _overlaps(attempts),
        _returns(taken),
    )
    return Report(
        len(wanted),
        delivered,
        again=len(taken) - len(first),
        earlier=len(first) - delivered,
        late=verdicts[Verdict.LATE],
        overtaken=verdicts[Verdict.OVERTAKEN],
        problems=[problem for check in checks for problem in _some(check)],
    )


def _some(problems: Iterator[str]) -> list[str]:
    found = list(problems)
    more = len(found) - _SHOWN
    return [*found[:_SHOWN], *([f"and {more} more of these"] if more > 0 else [])]


def _disorder(first: Sequence[tuple[str, str, int]]) -> Iterator[str]:
    """Find keys whose events arrived out of order. Only the first arrival of each event counts."""
    numbers: dict[tuple[str, str], list[int]] = defaultdict(list)
    for run, key, number in first:
        numbers[run, key].append(number)
    for (_, key), found in numbers.items():
        if found != sorted(found):
            yield f"the events of {key} arrived as {found}"


def _overlaps(attempts: Sequence[Attempt]) -> Iterator[str]:
    """Find sessions that were processed twice in the same epoch, even by the same worker."""
    works: dict[tuple[int, int], dict[str, None]] = defaultdict(dict)
    for one in attempts:
        works[one.place][one.work] = None
    for (session, epoch), names in works.items():
        if len(names) > 1:
            yield f"{' and '.join(names)} worked on session {session:x}, epoch {epoch}, at once"


def _returns(taken: Sequence[Attempt]) -> Iterator[str]:
    """Find deliveries of older holders that were accepted after those of newer holders."""
    newest: dict[str, tuple[int, int]] = {}
    for one in taken:
        if one.place < newest.get(one.key, (0, 0)):
            yield (
                f"event {one.number} of {one.key} was accepted from an older holder "
                f"({one.work}, epoch {one.epoch}) after a newer one"
            )
        newest[one.key] = max(one.place, newest.get(one.key, (0, 0)))

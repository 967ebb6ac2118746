"""Finds the recorded result of each operation, and notices if the function's code has changed."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property

import msgspec

from ritornello.functions.values.arguments import UNKNOWN
from ritornello.runs.checksums import amounts_of, call_key, digest, variant_key, variants_of
from ritornello.runs.records import (
    Alarm,
    Kind,
    Place,
    Record,
    Trouble,
    apply_rewinds,
    decoded,
    format_of,
    is_progress,
    kind_of,
)

_NONE = Record()
_CHANGED = (
    "the code has changed since the run began, or a value read outside of a step. Read it in a "
    "step, put new steps behind app.patched(), or use the earlier code"
)
_MIXED = (
    "if the function loops over a set, sort the set, or name its steps with "
    "app.step.options(name=...)"
)
_OTHER_VALUE = f"a random number, or anything else that can differ, must come from a step; {_MIXED}"
_MOVED = (
    "the function must use the same cluster as before. If the cluster has new addresses, name an "
    "old one too"
)


class Diverged(Exception):
    """The operations of the function do not match the journal."""

    def __init__(self, what: str, advice: str = _CHANGED) -> None:
        self.what = what
        super().__init__(f"{what}: {advice}")


@dataclass(slots=True, eq=False)
class Entry:
    """The last record of an operation or timer."""

    record: Record
    turn: int  # its position among the events of the run
    is_over: bool  # whether the operation is complete
    is_asked: bool = False  # whether the function has reached the operation in this activation


class Journal:
    """The records of a run, as they were when the activation began."""

    # These stay empty if there are no records, so such journals share them.
    large: set[str] = set()  # noqa: RUF012 - references to the large results of steps
    timers: dict[Alarm, Entry] = {}  # noqa: RUF012 - that have fired
    failed: set[Place] = set()  # noqa: RUF012 - steps that failed before later records were written
    claimed: set[Place] = set()  # noqa: RUF012 - recorded without a name, but now have one
    owners: dict[str, Place] = {}  # noqa: RUF012 - claimed in earlier attempts, by name
    outside: list[Entry] = []  # noqa: RUF012 - interrupted waits that are no operations
    prints: dict[str, tuple[int, str]] = {}  # noqa: RUF012 - the last `n` and `variables`, by task
    warned: set[str] = set()  # noqa: RUF012 - the subjects of `warnings`
    # Patches, and functions of named steps, that the code has not shown to have: see `fitting`
    unknown: dict[tuple[str, str | None], None] = {}  # noqa: RUF012
    _places: dict[Place, Entry] = {}  # noqa: RUF012
    _named: dict[str, Entry] = {}  # noqa: RUF012
    _ahead: list[Entry] = []  # noqa: RUF012 - named steps in order, without the last asked ones
    # Recorded named steps that the run has not reached yet, by the function that they call
    _unasked_named: dict[str | None, dict[str, Record]] = {}  # noqa: RUF012
    _mistaken: set[object] = set()  # noqa: RUF012 - recorded steps whose results went to other calls
    _taken_over: set[object] = set()  # noqa: RUF012 - `call_key` of each step in `claimed`

    trouble: Trouble | None = None  # error of the last failed attempt
    failing = ""  # the step of `trouble`, if it has not ended since
    reports = 0  # notes that only people read
    failures: tuple[int, int] | None = None  # as in `Record`
    format = 0  # of its newest marker
    wait_for = ""  # as in `Record`
    is_overlooked = False  # as in `Record`
    is_cancelled = False  # whether the run's cancellation has had its turn
    has_doubts = False  # whether `check` may refuse an operation after the replay
    _by_exact: dict[object, Record] | None = None

    def __init__(
        self, chunks: Sequence[bytes], as_stored: Callable[[Record], Record] = lambda one: one
    ) -> None:
        """Decode the chunks of a run. Raises TypeError if they are not from a run.

        `as_stored` returns a step's checksums as nodes see them. A rewind to 0 keeps those.
        """
        self._as_stored = as_stored
        self.call, self._records = decoded(chunks)
        self.length = len(self._records)
        self.last = self._records[-1] if self._records else _NONE
        self.anew = self.call.anew
        self.patches: dict[str, bool] = {}
        self.taken = set(self.call.received)  # numbers of received messages
        self.deadlines: dict[Alarm, int] = {}
        self._numbers: dict[object, set[int]] | None = None
        self._lowest: dict[object, int] = {}  # all lower numbers of a call are taken
        self._turns = 0
        if self._records:
            self.large, self.failed, self.claimed = set(), set(), set()
            self.timers, self.owners, self._places, self._named = {}, {}, {}, {}
            self.outside, self._ahead, self._unasked_named = [], [], {}
            self._mistaken, self._taken_over, self.unknown = set(), set(), {}
            self.prints = {}
            for _, one in apply_rewinds(self._records):
                self._read(one)
        self.unasked = len(self._places)  # recorded operations that the function has not called yet

    def _read(self, one: Record) -> None:
        for task, label, first, last, threads in one.timers:
            fired = Record(threads=threads)
            for number in range(first, last + 1):
                self._turns += 1
                self.timers[task, label, number] = Entry(fired, self._turns, is_over=True)
        for task, label, number, until_ms in one.deadlines:
            self.deadlines[task, label, number] = until_ms
        self._turns += 1
        self.is_cancelled |= one.cancelled == "run"
        self.wait_for = self.wait_for or one.wait_for
        kind = kind_of(one)
        if kind is Kind.STEP and one.name is not None:
            entry = self._named[one.name] = Entry(one, self._turns, is_over=True)
            self._ahead.append(entry)
            self.has_doubts = True
            self._unasked_named.setdefault(one.step, {})[one.name] = one
            self.unknown["step", one.step] = None
        elif one.n:
            place = one.task, one.n
            is_over = kind is not Kind.WAIT
            if kind is Kind.SLEEP:
                is_over = place in self._places or one.cancelled is not None
            elif isinstance(one.message, int):
                self.taken.add(one.message)
            self._places[place] = Entry(one, self._turns, is_over)
            if one.outside:
                self.outside.append(self._places[place])
        else:
            self._read_note(kind, one)
        if one.step == self.failing:
            self.failing = ""
        if one.large:
            self.large.add(one.large)
        if one.variables:
            self.prints[one.task] = one.n or 0, one.variables
        if one.warnings:
            self.warned = self.warned | one.warnings.keys()

    def _read_note(self, kind: Kind, one: Record) -> None:
        place = one.task, one.of or 0
        match kind:
            case Kind.NAME:
                self.owners[one.name or ""] = place
            case Kind.PUT_BACK:
                self.taken.discard(one.message)
                if place in self._places:
                    self._places[place].is_over = False
            case Kind.PATCH:
                self.patches[one.patch or ""] = True
                self.unknown["patch", one.patch] = None
            case Kind.FORGET:
                self.taken.add(one.forget or 0)
            case _:
                if one.failed:
                    self.failed.add(place)
                if one.unpatched:
                    self.patches[one.unpatched] = False
                self.format = max(self.format, format_of(one))
                self.failures = one.failures or self.failures
                self.is_overlooked |= one.overlooked
                self.reports += bool(one.begun or one.line)
                self.anew = one.anew or self.anew
                if one.trouble is not None:
                    self.trouble, self.failing = one.trouble, one.trouble.step

    @property
    def has_begun(self) -> bool:
        """Whether a scheduled run is more than its planned call."""
        return bool(self.length) or self.call.restarted

    @property
    def has_operations(self) -> bool:
        """Whether the function has recorded anything, or has restarted."""
        return bool(self._places or self._named or self.call.restarted)

    @property
    def has_timed_out(self) -> bool:
        """Whether a timeout has failed an attempt since the last progress, and began anew."""
        for one in reversed(self._records):
            if any(not time_ms for *_, time_ms in one.deadlines):
                return True
            if is_progress(one):
                break
        return False

    @property
    def left(self) -> list[int]:
        """The received messages to list in the call that replaces this journal.

        The cluster drops received messages together with the journal, except for the session's
        newest message. So only the highest number is needed.
        """
        return [max(self.taken)] if self.taken else []

    @cached_property
    def amounts(self) -> dict[int, int]:
        """The `amounts` of the first record of each step, also if a rewind has dropped it."""
        return amounts_of(self.call, [*map(self._as_stored, self._records)])

    def has_other_amounts(self, asked: Record) -> bool:
        """Whether this step was done with other decimal numbers before a rewind."""
        asked = self._as_stored(asked)
        return bool(asked.amounts) and self.amounts.get(digest(asked), 0) not in {0, asked.amounts}

    @cached_property
    def variants(self) -> dict[int, tuple[int, int]]:
        """The exact checksums of each variant of each step. Empty if the run was never rewound."""
        is_rewound = any(one.rewind is not None for one in self._records)
        records = [*map(self._as_stored, self._records)] if is_rewound else []
        return variants_of(self.call, records)

    def variant_of(self, asked: Record, checksums: tuple[int, int]) -> tuple[int, bool]:
        """Return the variant of a step's values. The first values are variant 0.

        New values get the next number. So all attempts get the same one, even if their values
        differ. Also returns whether values that may be new in each attempt were ignored.
        """
        if not self.variants:
            return 0, False
        asked = self._as_stored(msgspec.structs.replace(asked, variant=(*checksums, 0)))
        checksums, number = (asked.variant or checksums)[:2], 0
        while was := self.variants.get(variant_key(asked, number)):
            if was[0] == checksums[0] or was[1] == checksums[1]:
                return number, was[0] != checksums[0]
            number += 1
        return number, False

    def find(self, asked: Record) -> Entry | None:
        """Find the record of an operation. Raises `Diverged` if the record does not match."""
        if asked.name is not None:
            entry = self._named.get(asked.name)
            self.unknown.pop(("step", (asked if entry is None else entry.record).step), None)
            if entry is not None:
                entry.is_asked = True
                self._unasked_named[entry.record.step].pop(asked.name, None)
            return entry
        entry = self._places.get((asked.task, asked.n or 0))
        if entry is not None and entry.record.outside:  # a shared lock may be free this time
            self._ask(entry)
        elif entry is not None:
            change = _change(entry.record, asked)
            if change:
                is_same = str(entry.record) == str(asked)
                advice = _OTHER_VALUE if is_same else _CHANGED
                raise Diverged(f"{_place(entry.record)} {change}", advice)
            check_cluster(entry.record, asked.cluster)
            self._compare(entry.record, asked)
            self._ask(entry)
        return entry

    def _compare(self, found: Record, asked: Record) -> None:
        """Allow changed mutable arguments, unless they are now those of another recorded step."""
        if not found.exact or not asked.exact or found.exact == asked.exact:
            return
        if self._by_exact is None:
            records = [one.record for one in reversed(self._places.values())]
            self._by_exact = {(one.step, one.exact): one for one in records}
        other = self._by_exact.get((asked.step, asked.exact))
        if other is not None:
            what = f"{_place(found)} was {found}, and now has the arguments of operation {other.n}"
            raise Diverged(what, _MIXED)
        self.has_doubts = True
        self._mistaken.add((found.step, found.exact))

    @cached_property
    def _steps(self) -> dict[str | None, list[Entry]]:
        """The steps without a name, by the function that they call."""
        found: dict[str | None, list[Entry]] = {}
        for entry in self._places.values():
            found.setdefault(entry.record.step, []).append(entry)
        return found

    def results_of(self, step: str) -> list[msgspec.Raw]:
        """The recorded results of the steps without a name that call this function."""
        return [one.record.value for one in self._steps.get(step, ()) if one.record.value]

    def has_named_after(self, turn: float) -> bool:
        """Whether a named step was recorded after this turn, and was not called yet."""
        ahead = self._ahead
        while ahead and ahead[-1].is_asked:
            ahead.pop()
        return bool(ahead) and ahead[-1].turn > turn

    def adopt(self, asked: Record, *, everywhere: bool = False) -> Entry | None:
        """Find the record of a step that was recorded before it had a name.

        Looks for the same call in the same task, or with `everywhere` in all tasks. Raises
        `Diverged` if several records are possible.
        """
        if not self.unasked or asked.name is None:
            return None
        was = self._places.get(self.owners.get(asked.name, ("", 0)))
        if was is not None and not was.is_asked and was.record.step == asked.step:
            return self._claim(was)
        unclear = []
        for entry in self._steps.get(asked.step, ()):
            one = entry.record
            if entry.is_asked or _change(one, asked) or not (everywhere or one.task == asked.task):
                continue
            if one.args == asked.args and one.exact == asked.exact:
                return self._claim(entry)
            unclear.append(entry)
        if len(unclear) == 1 and everywhere:
            return self._claim(unclear[0])
        if unclear and everywhere:
            one = unclear[0].record
            raise Diverged(
                f"{_place(one)} was {one}, recorded without a name, and may or may not be the step "
                f"that is now named {asked.name!r}",
                'for such runs, keep the code without names: if app.patched("names"): … else: …',
            )
        return None

    def _claim(self, entry: Entry) -> Entry:
        self._ask(entry)
        self.claimed.add((entry.record.task, entry.record.n or 0))
        self.has_doubts = True
        self._taken_over.add(call_key(entry.record))
        return entry

    def number(self, record: Record) -> int:
        """Number a new step among the steps with the same function and arguments.

        The step gets the lowest free number. So a repeated step gets the same number, even if the
        function makes its calls in another order.
        """
        if self._numbers is None:
            self._numbers = {}
            for entry in self._places.values():
                if entry.record.cancelled != "run":
                    self._numbers.setdefault(call_key(entry.record), set()).add(entry.record.times)
        key = call_key(record)
        taken = self._numbers.setdefault(key, set())
        number = self._lowest.get(key, 1)
        while number in taken:
            number += 1
        taken.add(number)
        self._lowest[key] = number
        return number

    def release(self, record: Record) -> None:
        """Free the number of a step that will not be done."""
        key = call_key(record)
        if self._numbers is not None and key in self._lowest:
            self._numbers[key].discard(record.times)
            self._lowest[key] = min(self._lowest[key], record.times)

    def _ask(self, entry: Entry) -> None:
        if not entry.is_asked:
            entry.is_asked = True
            self.unasked -= 1

    def check(self, asked: Record) -> None:
        """Raise `Diverged` if a new operation may have been recorded already.

        Before a new operation, the function must have called all recorded operations, except later
        ones of the same task.
        """
        if self._mistaken and (asked.step, asked.exact) in self._mistaken:
            raise Diverged(
                f"{asked} already ran in an earlier attempt, but its recorded result was given to "
                "another call",
                _MIXED,
            )
        if self._taken_over and call_key(asked) in self._taken_over:
            raise Diverged(f"{asked} is called with and without a name", "always give it a name")
        for name, one in self._unasked_named.get(asked.step, {}).items():
            if not _change(one, asked):
                raise Diverged(f"{_place(asked)} is {asked}, which was done with the name {name!r}")
        if self.unasked and (missing := self.missing(asked)) is not None:
            raise missing

    def missing(self, before: Record | None = None) -> Diverged | None:
        """The error for the first recorded operation that the function has not called, if any.

        `before` is a new operation. Later ones of its task do not count. Without it, steps that the
        function has cancelled do not count: their task may now be cancelled before it begins.
        """
        unasked = [one for one in self._places.values() if not one.is_asked]
        if before is None:
            left = [one for one in unasked if not isinstance(one.record.cancelled, int)]
        else:
            task, n = before.task, before.n or 0
            left = [one for one in unasked if one.record.task != task or (one.record.n or 0) < n]
        if not left:
            return None
        first = min(left, key=lambda one: one.turn).record
        return Diverged(f"{_place(first)} was {first}, and is missing now")


def is_same_cluster(one: str, other: str) -> bool:
    """Whether two lists of addresses belong to the same cluster: they share an address."""
    return not set(one.split(",")).isdisjoint(other.split(","))


def check_cluster(found: Record, cluster: str | None) -> None:
    """Raise `Diverged` if a step is called for another cluster than before."""
    was = found.cluster
    if was is not None and cluster is not None and not is_same_cluster(was, cluster):
        was, now = (one or "the cluster of this run" for one in (was, cluster))
        raise Diverged(f"{_place(found)} was {found} in {was}, and is now in {now}", _MOVED)


def _place(record: Record) -> str:
    return f"operation {record.n}" + (f" of task {record.task}" if record.task else "")


def _change(found: Record, asked: Record) -> str:
    """Describe how an operation differs from its record, or return an empty text."""
    if (found.step is None or found.step != asked.step) and str(found) != str(asked):
        return f"was {found}, and is now {asked}"
    for name, checksum in asked.args.items():
        before = found.args.get(name, UNKNOWN)
        if checksum != before and UNKNOWN not in {checksum, before}:
            which, _, part = name.partition(".")
            which = f"argument {int(which) + 1}" if which.isdecimal() else which
            return f"was {found} with another value of {which}" + f".{part}" * bool(part)
    return ""

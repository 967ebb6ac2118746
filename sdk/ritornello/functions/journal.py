"""The journal of a run: the call, and records of the operations of its function.

An *operation* is a step, a sleep, the receipt of a message, or a patch.

    {"function": "ship", "args": ["order-1"], "kwargs": {}}
    {"n": 1, "step": "label_for", "args": {"0": 2913447585}, "value": "L-17", "at": 1790000000000}
    {"n": 1, "step": "charge", "error": {"types": ["bank.Declined", ...], "text": "no funds"}}
    {"n": 2, "sleep": 1790000000000}
    {"n": 3, "wait": "paid", "until": 1790000000000}
    {"n": 3, "receive": "paid", "message": 0}

`n` numbers the operations of a task, from 1. Tasks run concurrently, so each has its own numbers.
The `task` "2.1" is the first task that the function's second task has started. Records of the main
task have no `task`. An operation can have several records, and the last one counts: a second
`sleep` means that the sleep is over.

Steps with a name, patches and repairs have no `n`. So workers of releases that do not know these
records refuse the run.

    {"step": "charge", "name": "charge-anna", "value": "paid"}
    {"patch": "fraud-check"}
    {"rewind": 3}                               drop all but the first three records
    {"forget": 0}                               drop message 0

Records with `"n": 0` are notes:

    {"n": 0, "name": "charge-anna", "of": 1}    operation 1 is this step, recorded without its name
    {"n": 0, "message": 0, "of": 3}             the function cancelled operation 3 before it got the
                                                message, so the next `receive` gets it
    {"n": 0, "begun": "charge"}                 this slow step is in progress

A step that uses runs also names its `cluster`, because ids repeat between clusters. The text is
empty for the run's own cluster, and missing in records of earlier releases.

    {"n": 4, "step": "ship.start", "cluster": "http://b1:7601,http://b2:7601", "value": "5"}

If a cancelled run gets `Cancelled` from an operation, the record says so. Workers of earlier
releases cannot decode it, so they refuse the run.

    {"n": 5, "step": "hand_over", "cancelled": "run"}

A large result of a step, or a call with large arguments, is a reference: see
`ritornello.functions.large`.

    {"function": "ship", "args": "ritornello:large:sha256:9f86…"}
    {"n": 6, "step": "render", "large": "ritornello:large:sha256:2c26…"}

When a run restarts, a new call replaces the journal. It lists the messages that were already
received.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import msgspec

from ritornello.functions.arguments import UNKNOWN
from ritornello.functions.final import Raised


class Call(msgspec.Struct, frozen=True, omit_defaults=True):
    """The function and its arguments. The first chunk of a run."""

    function: str
    args: list[msgspec.Raw] | str = []  # a text refers to a large value: the whole call
    kwargs: dict[str, msgspec.Raw] = {}
    at: int | None = None  # the planned time of a scheduled run, in ms since 1970
    received: list[int] = []  # numbers of the messages that were received before this call
    restarted: bool = False
    anew: str = ""  # a random value, new for each restart


class Trouble(msgspec.Struct, frozen=True, omit_defaults=True):
    """The error of a failed attempt."""

    error: str  # type of the error, and first line of its text
    trace: str
    step: str = ""  # the failed step, if any


NO_VALUE = msgspec.Raw()


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of an operation, the beginning of a sleep or wait, or a note."""

    n: int | None = None
    task: str = ""
    step: str | None = None
    args: dict[str, int] = {}  # a checksum for each argument, see `ritornello.functions.arguments`
    name: str | None = None  # name of a step, unique in its run
    data: int = 0  # a checksum of all arguments, if `args` does not cover them
    exact: int = 0  # like `data`, but with the ids and times that are new in each attempt
    times: int = 1  # number among steps with the same function and arguments
    cluster: str | None = None  # addresses of the cluster whose runs the step uses
    value: msgspec.Raw = NO_VALUE
    large: str = ""  # a reference to a large value, instead of `value`
    error: Raised | None = None  # a final error of the step, instead of `value`
    lost: str = ""  # why the value cannot be stored or read back
    kind: str = ""  # the annotated type, if the value is lost
    # The ms until the function cancelled the step, or "run" if the operation raised `Cancelled`
    cancelled: int | Literal["run"] | None = None
    sleep: int | None = None  # end of the sleep, in ms since 1970
    wait: str | None = None  # name of a message that the run waits for
    until: int | None = None  # end of the wait, in ms since 1970
    receive: str | None = None  # name of the message, after the wait
    message: int | msgspec.UnsetType | None = msgspec.UNSET  # message number; None after a timeout
    of: int | None = None  # the operation that a note refers to
    patch: str | None = None
    rewind: int | None = None
    forget: int | None = None
    anew: str = ""  # as in `Call`, for a run that an earlier release has restarted
    trouble: Trouble | None = None
    begun: str = ""  # a slow step in progress
    at: int = 0  # time of the record, in ms since 1970
    took: int = 0  # duration of the step in ms
    worker: str = ""  # worker that wrote this record and the next records

    def __str__(self) -> str:
        """Name the operation, for errors."""
        if self.step is not None:
            return f"the step {self.step}"
        if self.sleep is not None:
            return "a sleep"
        name = self.wait or self.receive
        return f"the message {name}" if name else "an operation of a newer release"

    @property
    def is_answer(self) -> bool:
        """Whether this record completes its operation. A sleep is completed by a second record."""
        return self.step is not None or self.receive is not None or self.cancelled is not None


_CHANGED = (
    "the code has changed since the run began. Let a worker with the earlier code finish it, or "
    "put new steps behind app.patched()"
)
_MIXED = (
    "if the function loops over a set, sort the set, or name its steps with "
    "app.step.options(name=...)"
)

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
    """The last record of an operation."""

    record: Record
    position: int  # in the journal
    is_over: bool  # whether the operation is complete
    is_asked: bool = False  # whether the function has reached the operation in this activation


class Journal:
    """Finds the records for the operations of a function."""

    def __init__(self, chunks: Sequence[bytes]) -> None:
        """Decode the chunks of a run. Raises TypeError if they are not from a run."""
        self.call, found = decoded(chunks)
        self.length = len(found)
        self.anew = self.call.anew
        self.patches: set[str] = set()
        self.large: set[str] = set()  # references to the large results of steps
        self.taken = set(self.call.received)  # numbers of received messages
        # In these sets and dicts, a tuple is the place of an operation: its task and number.
        self.returned: set[tuple[str, int]] = set()  # `receive` calls that put their message back
        self.trouble: Trouble | None = None  # error of the last failed attempt
        self.claimed: set[tuple[str, int]] = set()  # recorded without a name, but now have one
        self.owners: dict[str, tuple[str, int]] = {}  # claimed in earlier attempts, by name
        self._places: dict[tuple[str, int], Entry] = {}
        self._named: dict[str, Entry] = {}
        # Recorded named steps that the run has not reached yet, by the function that they call.
        self._unasked_named: dict[str | None, dict[str, Record]] = {}
        self._steps: dict[str | None, list[Entry]] | None = None  # unnamed, by function
        self._mistaken: set[object] = set()  # recorded steps whose results went to other calls
        self._taken_over: set[object] = set()  # `call_key` of each step in `claimed`
        self._numbers: dict[object, set[int]] | None = None
        for position, one in apply_rewinds(found):
            self._read(position, one)
        self.unasked = len(self._places)  # recorded operations that the function has not called yet

    def _read(self, position: int, one: Record) -> None:
        if isinstance(one.message, int) and one.of is not None:
            self.return_message(one)
        elif isinstance(one.message, int):
            self.taken.add(one.message)
        if one.n:
            place = one.task, one.n
            is_over = one.is_answer or (one.sleep is not None and place in self._places)
            self._places[place] = Entry(one, position, is_over)
        elif one.name is not None and one.of is not None:
            self.owners[one.name] = one.task, one.of
        elif one.name is not None:
            self._named[one.name] = Entry(one, position, is_over=True)
            self._unasked_named.setdefault(one.step, {})[one.name] = one
        elif one.patch is not None:
            self.patches.add(one.patch)
        elif one.forget is not None:
            self.taken.add(one.forget)
        if one.large:
            self.large.add(one.large)
        self.anew = one.anew or self.anew
        self.trouble = one.trouble or self.trouble

    def return_message(self, one: Record) -> None:
        """Put a message back into the queue, for the next `receive`."""
        self.taken.discard(one.message)
        self.returned.add((one.task, one.of or 0))

    @property
    def left(self) -> list[int]:
        """The received messages to list in the call that replaces this journal.

        The cluster drops received messages together with the journal, except for the session's
        newest message. So only the highest number is needed.
        """
        return [max(self.taken)] if self.taken else []

    def find(self, asked: Record) -> Entry | None:
        """Find the record of an operation. Raises `Diverged` if the record does not match."""
        if asked.name is not None:
            entry = self._named.get(asked.name)
            if entry is not None:
                self._unasked_named[entry.record.step].pop(asked.name, None)
            return entry
        assert asked.n is not None  # noqa: S101 - for mypy
        entry = self._places.get((asked.task, asked.n))
        if entry is not None:
            change = _change(entry.record, asked)
            if change:
                is_same = str(entry.record) == str(asked)
                raise Diverged(f"{_place(entry.record)} {change}", _MIXED if is_same else _CHANGED)
            check_cluster(entry.record, asked.cluster)
            self._compare(entry.record, asked)
            self._ask(entry)
        return entry

    def _compare(self, found: Record, asked: Record) -> None:
        """Allow changed mutable arguments, unless they are now those of another recorded step."""
        if not found.exact or not asked.exact or found.exact == asked.exact:
            return
        for one in self._of(asked.step):
            if one.record.exact == asked.exact:
                what = (
                    f"{_place(found)} was {found}, and now has the arguments of operation "
                    f"{one.record.n}"
                )
                raise Diverged(what, _MIXED)
        self._mistaken.add((found.step, found.exact))

    def _of(self, step: str | None) -> list[Entry]:
        """Find the steps without a name that call this function."""
        if self._steps is None:
            self._steps = {}
            for entry in self._places.values():
                self._steps.setdefault(entry.record.step, []).append(entry)
        return self._steps.get(step, [])

    def results_of(self, step: str) -> list[msgspec.Raw]:
        """The recorded results of the steps without a name that call this function."""
        return [one.record.value for one in self._of(step) if one.record.value]

    @property
    def is_asked_for(self) -> bool:
        """Whether the function has called all recorded operations."""
        return not self.unasked and not any(self._unasked_named.values())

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
        for entry in self._of(asked.step):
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
        taken = self._numbers.setdefault(call_key(record), set())
        number = len(taken) + 1
        if number in taken:  # then some lower number is free
            number = next(one for one in range(1, number) if one not in taken)
        taken.add(number)
        return number

    def _ask(self, entry: Entry) -> None:
        if not entry.is_asked:
            entry.is_asked = True
            self.unasked -= 1

    def check(self, asked: Record) -> None:
        """Raise `Diverged` if a new operation may have been recorded already.

        Before a new operation, the function must have called all recorded operations, except later
        ones of the same task.
        """
        if (asked.step, asked.exact) in self._mistaken:
            raise Diverged(
                f"{asked} already ran in an earlier attempt, but its recorded result was given to "
                "another call",
                _MIXED,
            )
        if call_key(asked) in self._taken_over:
            raise Diverged(f"{asked} is called with and without a name", "always give it a name")
        for name, one in self._unasked_named.get(asked.step, {}).items():
            if not _change(one, asked):
                raise Diverged(f"{_place(asked)} is {asked}, which was done with the name {name!r}")
        if not self.unasked:
            return
        place = asked.n or 0
        left = [
            one
            for one in self._places.values()
            if not one.is_asked and (one.record.task != asked.task or (one.record.n or 0) < place)
        ]
        if left:
            first = min(left, key=lambda one: one.position).record
            raise Diverged(f"{_place(first)} was {first}, and is missing now")


_decode_call = msgspec.json.Decoder(Call).decode
_decode_record = msgspec.json.Decoder(Record).decode


def decoded(chunks: Sequence[bytes]) -> tuple[Call, list[Record]]:
    """Decode the call and the records of a run. Raises TypeError if the session is not a run."""
    try:
        return _decode_call(chunks[0]), list(map(_decode_record, chunks[1:]))
    except (IndexError, msgspec.MsgspecError) as error:
        raise TypeError(
            "the session is not a run of a function: start one with `start`, or create a session "
            'with a first chunk such as {"function": "ship", "args": ["order-1"]}'
        ) from error


def apply_rewinds(found: Sequence[Record]) -> list[tuple[int, Record]]:
    """Apply the rewinds. Returns the remaining records with their positions."""
    records: list[tuple[int, Record]] = []
    for position, one in enumerate(found):
        if one.rewind is None:
            records.append((position, one))
        else:  # a rewind keeps `forget`, and keeps `anew`, because `step_key` needs it
            records = [
                (at, each)
                for at, each in records
                if at < one.rewind or each.forget is not None or each.anew
            ]
    return records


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


def call_key(record: Record) -> object:
    """Return a key that is equal for steps with the same function and arguments."""
    return record.step, record.data, *record.args.items()


def _change(found: Record, asked: Record) -> str:
    """Describe how an operation differs from its record, or return an empty text."""
    if str(found) != str(asked):
        return f"was {found}, and is now {asked}"
    for name, checksum in asked.args.items():
        before = found.args.get(name, UNKNOWN)
        if checksum != before and UNKNOWN not in {checksum, before}:
            which, _, part = name.partition(".")
            which = f"argument {int(which) + 1}" if which.isdecimal() else which
            return f"was {found} with another value of {which}" + f".{part}" * bool(part)
    return ""

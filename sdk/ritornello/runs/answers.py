"""A run and its steps, as the server sends them. A field that has nothing to say is absent."""

from collections.abc import Iterable
from typing import Literal

from msgspec import UNSET, Raw, Struct, UnsetType

OpenPhase = Literal["planned", "ready", "running", "sleeping", "waiting", "failing", "parked"]
EndedPhase = Literal["returned", "cancelled", "restarted", "failed", "skipped", "unknown"]
RunPhase = Literal[OpenPhase, EndedPhase]
RunAction = Literal[
    "unpark", "bring_forward", "cancel", "rewind", "start_again", "erase", "shorten_keep"
]
UnsearchedReason = Literal["sealed", "large", "not_kept"]
FOR_ENDED = ("start_again", "shorten_keep")  # actions that take no open runs
# A reason for skipping a run.
NO_LONGER_PASSES = "the run has ended, or no longer passes the filter"
Effects = dict[str, dict[str, int]]  # counts by kind of effect, and by name

Text = str | UnsetType
Number = int | UnsetType
NO_VALUE: Raw = UNSET  # type: ignore[assignment] # msgspec allows no union with `Raw`


class Gap(Struct, kw_only=True):
    """A period for which this node may lack ended runs, because it has missed or dropped them."""

    from_ms: int
    to_ms: int


class Unsearched(Struct):
    """Runs of a function that may have the `argument`, but whose arguments could not be read.

    They are `sealed`, too `large`, or `not_kept` by the history. The newest of them has ended at
    `until_ms`, unless they are open.
    """

    function: str
    reason: UnsearchedReason
    count: int
    until_ms: Number = UNSET


def summed(parts: Iterable[Unsearched]) -> list[Unsearched]:
    """Add up the parts with the same function and reason."""
    sums: dict[tuple[str, str], Unsearched] = {}
    for part in parts:
        total = sums.setdefault(
            (part.function, part.reason), Unsearched(part.function, part.reason, 0)
        )
        total.count += part.count
        latest_ms = max(total.until_ms or 0, part.until_ms or 0)
        total.until_ms = latest_ms or UNSET
    return [sums[key] for key in sorted(sums)]


class StepQuestion(Struct, kw_only=True):
    """A question for human input, and its answer if it has one."""

    id: str
    text: str
    choices: list[str]
    choice: Text = UNSET
    by: Text = UNSET


class Step(Struct, kw_only=True):
    """An entry in the timeline of a run.

    `value` is the result of a step, the data of a message, or an unknown record. A large value is
    `value_reference`, and a binary value is `value_base64`. `children` has the first runs
    that the step has started. If it uses runs of another cluster, `cluster` has its addresses.
    """

    number: int  # from 1
    kind: Literal["step", "sleep", "message", "patch", "unknown"]
    name: Text = UNSET
    label: Text = UNSET
    task: Text = UNSET
    is_over: bool
    begun_ms: Number = UNSET
    took_ms: Number = UNSET
    worker: Text = UNSET
    value: Raw = NO_VALUE
    value_reference: Text = UNSET
    value_base64: bytes | UnsetType = UNSET
    error: Text = UNSET
    until_ms: Number = UNSET
    message: Number = UNSET
    children: list[str] | UnsetType = UNSET
    child_count: Number = UNSET
    cluster: Text = UNSET
    question: StepQuestion | UnsetType = UNSET


class RunMessage(Struct, kw_only=True):
    """A message that the run has not received yet."""

    number: int
    name: str
    at_ms: Number = UNSET
    value: Raw = NO_VALUE
    value_reference: Text = UNSET
    value_base64: bytes | UnsetType = UNSET


class Run(Struct, kw_only=True):
    """A run, or one round of a schedule or of a run that restarts.

    It has ended if it has `ended_ms`. Only a run that has returned has a `result`, or a
    `result_reference` for a large one. `failures` counts consecutive failures while the run is
    open, also those before an unpark, and all failures once it has ended. `step` has run since
    `step_ms`. Lists omit the fields from `has_details` on, except short arguments. Only lists have
    `call`, a human-readable string such as `invoice(541)`. With `gaps`, the details or a newer run
    may be missing at this node. `warnings` name likely mistakes in the function's code.
    `cancelled_by` is the name of a token or person. `held_back` names the pause or limit that keeps
    a ready run waiting.
    """

    id: str
    function: str
    call: Text = UNSET
    key: Text = UNSET
    group: Text = UNSET
    parent: Text = UNSET
    phase: RunPhase
    summary: str
    held_back: Text = UNSET
    created_ms: int
    updated_ms: int
    planned_ms: Number = UNSET
    due_ms: Number = UNSET
    ended_ms: Number = UNSET
    end: Text = UNSET
    failures: int
    error: Text = UNSET
    failed_step: Text = UNSET
    step: Text = UNSET
    step_ms: Number = UNSET
    worker: Text = UNSET
    awaits: Text = UNSET
    waits_at: Text = UNSET
    waits_for: list[Step] | UnsetType = UNSET
    has_details: bool | UnsetType = UNSET
    args: list[Raw] | UnsetType = UNSET
    kwargs: dict[str, Raw] | UnsetType = UNSET
    args_reference: Text = UNSET
    restarted: bool | UnsetType = UNSET  # true if the arguments are those of a restart
    result: Raw = NO_VALUE
    result_reference: Text = UNSET
    result_base64: bytes | UnsetType = UNSET  # only a theme without a function has such results
    trace: Text = UNSET
    trace_reference: Text = UNSET  # the sealed note with the error and its traceback
    failed_ms: Number = UNSET
    cancelled_by: Text = UNSET
    revision: Number = UNSET
    steps: Number = UNSET
    messages: list[RunMessage] | UnsetType = UNSET
    unknown_records: Number = UNSET
    warnings: list[str] | UnsetType = UNSET
    gaps: list[Gap] | UnsetType = UNSET


class RunCount(Struct, gc=False):
    """The runs of a function whose cause or group is `value`. It is empty if they have none.

    `example` is the id of one of them. `error` and `step` are those of its last failure. Django
    tasks are counted separately, and `task` is then their path and group. `first_failure_ms` is the
    minute since which the first of them has been failing with its current error. It is 0 if no run
    has failed, and for ended runs. `handed_back` counts the runs that workers have released to
    other workers, and that are not due again yet. Their phase is `ready`, but the `ready` count
    excludes them.
    """

    function: str
    value: str
    example: str
    error: str
    step: str
    count: int = 0
    parked: int = 0
    failing: int = 0
    task: str = ""
    ready: int = 0
    running: int = 0
    first_failure_ms: int = 0
    handed_back: int = 0


class RunCounts(Struct, omit_defaults=True):
    """The number of runs that match a filter, and the 1,000 largest counts, largest first.

    The node stops after ten seconds. Then `is_complete` is false, and there are more runs. With
    the filter `argument`, there may be more among the `unsearched` ones.
    """

    total: int
    counts: list[RunCount]
    is_complete: bool
    gaps: list[Gap]
    unsearched: list[Unsearched] = []


class RunChanges(Struct):
    """The result of a bulk action or dry run: it `found` runs, and changed `count` of them.

    `skipped` counts the others by reason. `effects` counts the consequences, such as repeated
    steps. If `cursor` is set, more runs may match the filter.
    """

    id: str
    found: int = 0
    count: int = 0
    skipped: dict[str, int] = {}
    effects: Effects = {}
    gaps: list[Gap] = []
    cursor: str | None = None

    def add(
        self, count: int = 0, skipped: dict[str, int] | None = None, effects: Effects | None = None
    ) -> None:
        """Add the counts of further runs."""
        self.count += count
        sums = [
            (self.effects.setdefault(effect, {}), counts)
            for effect, counts in (effects or {}).items()
        ]
        for total, more in (*sums, (self.skipped, skipped or {})):
            total.update({name: total.get(name, 0) + amount for name, amount in more.items()})

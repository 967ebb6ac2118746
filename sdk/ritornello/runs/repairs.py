"""Plans changes of an open run, each as the operations of one transaction.

The transaction fails if the run has changed since it was read. A rewind to 0 deletes all records,
so it also helps if the journal is full.
"""

from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import msgspec
from msgspec import UNSET, Raw
from msgspec.structs import replace

from .answers import Effects
from .checksums import amounts_of, variants_of
from .failures import FAILURES, is_suspension
from .lines import one_line
from .old_formats import anew_of
from .questions import question_of
from .records import CANCEL, SCHEDULE, Record
from .sessions import Session
from .status import OpenRun
from .steps import asked_by

Operation = dict[str, Any]  # an operation in the form that a request has

# A transaction that fails with one of these codes needs a new plan: the run has changed.
CHANGED = frozenset(("lease_lost", "revision_mismatch", "session_not_found", "wrong_phase"))
FULL = frozenset(("session_chunks", "session_bytes"))  # limits that a long journal can reach
DONE_AGAIN = "steps that are done again"  # an effect
LEFT_RUNNING = "runs that were started by forgotten steps, and are not stopped"  # an effect

_REASON_CHARS = 256
_encode = msgspec.json.encode


class RefusedError(ValueError):
    """The run cannot be changed like this. `code` is that of the server's answer."""

    def __init__(self, detail: str, code: str = "bad_request") -> None:
        super().__init__(detail)
        self.code = code


@dataclass(frozen=True, slots=True)
class _Repair:
    """Records to add to a journal. With `goes_on`, the run continues at once."""

    records: tuple[Record, ...]
    reason: str
    goes_on: bool
    call: bytes = b""  # if set, replaces the whole journal first
    values: dict[str, bytes | None] = field(default_factory=dict)  # published values to restore

    def operations(self, run: OpenRun) -> list[Operation]:
        session = run.session
        target: Operation = {"id": session.id}
        if session.phase == "active":  # changes of an active run need its epoch
            target["epoch"] = session.epoch

        planned = [{"op": "unpark", **target}] if session.phase == "parked" else []
        if self.call:
            planned.append({"op": "replace", **target, "data": self.call})
        planned += [{"op": "append", **target, "data": _encode(record)} for record in self.records]

        if session.phase == "parked":
            if not self.goes_on:  # only the holder can park a run, so take it first
                reason = session.history[-1].reason[:_REASON_CHARS] if session.history else ""
                planned.append({"op": "take", **target})
                planned.append(
                    {"op": "park", **target, "epoch": session.epoch + 1, "reason": reason}
                )
        elif session.phase == "active":  # take the run from its worker, which has the old journal
            planned.append({"op": "store", **target, "repeat_after": 0.0, "reason": self.reason})
        elif self.goes_on:
            planned.append({"op": "store", **target, "repeat_after": 0.0})

        # The transaction must fail if the run has changed since it was read.
        planned[0]["if_revision"] = session.revision
        # Set the values right after the first operation. At that point, a parked run is already
        # unparked, and an active run is not yet taken from its worker.
        if self.values:
            planned.insert(1, {"op": "set_values", **target, "values": self.values})
        return planned


def rewind(run: OpenRun, to: int | str) -> list[Operation]:
    """Keep only the first `to` entries, or the entries before the step with this name."""
    _check_known(run)
    return _plan_rewind(run, entries_kept(run, to)).operations(run)


def entries_kept(run: OpenRun, step: int | str) -> int:
    """The number of entries that a rewind keeps."""
    if isinstance(step, int):
        return step
    if not step:  # an empty name would match the first entry without a label
        raise RefusedError(f"rewind to a number or to the name of a step, not to {step!r}")
    timeline = run.timeline
    for number, entry in enumerate(timeline.entries):
        if step in {entry.last.step, entry.label}:
            return number
    note = timeline.trouble
    if note is not None and note.trouble is not None and note.trouble.step == step:
        return len(timeline.entries)  # a failed step has no entry
    raise RefusedError(f"the run has no step {one_line(step[:100])}")


def effects_of(run: OpenRun, to: int | str) -> Effects:
    """List the effects of a rewind."""
    effects = Effects()
    kept_count = entries_kept(run, to)
    for number, entry in enumerate(run.timeline.entries[kept_count:], kept_count + 1):
        step = run.steps.view(number, entry)
        name = step.name or ""
        unnamed = 0
        function = name.rpartition(".")[0]
        if step.children:
            effect = LEFT_RUNNING
            names = [f"{function} {id}" for id in step.children]
            # A step lists only its first children, so the others are counted without their ids.
            unnamed = (step.child_count or 0) - len(names)
        elif step.kind == "step":
            effect = DONE_AGAIN
            names = [step.label or name]
        elif step.message is not UNSET:
            effect = "messages that are received again"
            names = [name]
        elif step.kind in {"sleep", "message"}:
            effect = "sleeps and waits that start again"
            names = [name or "sleep"]
        else:
            continue

        counts = effects.setdefault(effect, {})
        counts.update({affected: counts.get(affected, 0) + 1 for affected in names})
        if unnamed > 0:
            others = f"other runs of {function}"
            counts[others] = counts.get(others, 0) + unnamed
    return effects


def _plan_rewind(run: OpenRun, to: int) -> _Repair:
    entries = run.timeline.entries
    if not 0 <= to <= len(entries):
        steps = "1 step" if len(entries) == 1 else f"{len(entries)} steps"
        raise RefusedError(f"the run has {steps}: rewind to a number from 0 to {len(entries)}")
    count = max((entry.end for entry in entries[:to]), default=0)
    return _Repair(
        (Record(rewind=count),),
        f"rewound to step {to}",
        goes_on=True,
        call=b"" if to else _call(run),
        values=_values_after(run, count),
    )


def _values_after(run: OpenRun, count: int) -> dict[str, bytes | None]:
    """The published values that a rewind to the first `count` records must restore.

    Each name that a later record has published gets the value that it had after those `count`
    records. None means that it had no value then, so the rewind deletes it.
    """
    earlier: dict[str, bytes | None] = {}
    changed: dict[str, bytes | None] = {}
    for position, record in run.timeline.publishing.items():
        for name, text in record.published:
            if position <= count:
                earlier[name] = None if text is None else text.encode()
            else:
                changed[name] = earlier.get(name)
    return changed


def _call(run: OpenRun) -> bytes:
    """The call that replaces the journal in a rewind to 0, with what must outlast the records."""
    timeline = run.timeline
    call = timeline.call
    records = timeline.records
    forgotten = {record.forget for record in records if record.forget is not None}
    call = replace(call, amounts=amounts_of(call, records), variants=variants_of(call, records))
    received = sorted({*call.received, *forgotten})
    return _encode(replace(call, received=received, anew=anew_of(call, records)))


def forget(run: OpenRun, number: int, *, unparks: bool) -> list[Operation]:
    """Drop a message, and rewind the run if it has received it. Empty if it is dropped already."""
    _check_known(run)
    timeline = run.timeline
    message = run.steps.messages.get(number)
    if message is None:
        numbers = ", ".join(map(str, islice(run.steps.messages, 100))) or "none"
        raise RefusedError(f"the run has no message {number}: it has {numbers}")
    if message.name == CANCEL:
        raise RefusedError(f"message {number} has cancelled the run, which cannot be taken back")
    if number in timeline.call.received:
        raise RefusedError(f"the run has restarted since it received or dropped message {number}")

    is_parked = run.session.phase == "parked"
    record = Record(forget=number)
    reason = f"message {number} forgotten"
    question = question_of(message.name)
    for before, entry in enumerate(timeline.entries):
        # Without its answer, a question must be asked again.
        if entry.last.message == number or (
            question is not None and asked_by(entry.last) == question
        ):
            rewinding = _plan_rewind(run, before)
            goes_on = unparks or not is_parked
            records = *rewinding.records, record
            return _Repair(records, reason, goes_on, rewinding.call, rewinding.values).operations(
                run
            )

    goes_on = unparks and is_parked
    if number in timeline.received and not goes_on:
        return []
    return _Repair((record,), reason, goes_on).operations(run)


def unpark(run: OpenRun) -> list[Operation]:
    """Make a parked run due."""
    if run.session.phase != "parked":
        raise _wrong_phase(run, "only a parked one can be unparked")
    return [waking(run.session)]


def waking(session: Session) -> Operation:
    """Build the operation that makes a parked or stored run due now."""
    target = {"id": session.id, "if_revision": session.revision}
    if session.phase == "parked":
        return {"op": "unpark", **target}
    return {"op": "store", **target, "repeat_after": 0.0}


def bring_forward(run: OpenRun, now_ms: int) -> list[Operation]:
    """Let a run go on now. For a run that sleeps, this ends the sleep that would end first."""
    session = run.session
    phase = run.phase
    if phase == "ready":
        return []
    if phase == "planned" and is_schedule(run):
        return run_now(run, now_ms)

    waits = (entry for entry in run.timeline.entries if not run.steps.is_over(entry))
    sleeps = [entry.last for entry in waits if entry.last.sleep is not None]
    # No record can end a timer of asyncio.
    is_timer = bool(session.history) and is_suspension(session.history[-1])
    is_put_off = phase == "sleeping" and not sleeps and not is_timer  # a step has raised `Later`
    if phase in {"planned", "failing"} or is_put_off:
        return [waking(session)]
    if phase not in {"sleeping", "waiting"} or not sleeps:
        raise _wrong_phase(run, "only a start, a retry or an app.sleep can be brought forward")

    _check_known(run)
    # A sleep that the function has cancelled still looks open, but the run is not due at its end.
    first = min(sleeps, key=lambda record: abs((record.sleep or 0) - (session.due_ms or 0)))
    over = Record(first.n, first.task, sleep=now_ms, at=now_ms)  # a second record ends a sleep
    return _Repair((over,), "", goes_on=True).operations(run)


def run_now(run: OpenRun, now_ms: int) -> list[Operation]:
    """Replace the planned call of a schedule with one for now."""
    session = run.session
    call = run.timeline.call
    if call.at is None or not is_schedule(run):
        raise RefusedError("the function has no schedule", "run_not_found")

    if not awaits_round(run):
        summary = run.view(with_details=False).summary
        raise RefusedError(f"the scheduled run has begun: {summary}", "run_begun")

    fields = msgspec.json.decode((session.chunks or [b""])[0], type=dict[str, Raw])
    planned = _encode({**fields, "at": min(call.at, now_ms), "by_hand": True})
    return [
        {"op": "replace", "id": session.id, "data": planned, "if_revision": session.revision},
        {"op": "store", "id": session.id, "repeat_after": 0.0},
    ]


def is_schedule(run: OpenRun) -> bool:
    return run.session.key == SCHEDULE and run.timeline.call.at is not None


def awaits_round(run: OpenRun) -> bool:
    """Whether the next round of a schedule has not begun."""
    session = run.session
    has_failed = bool(session.history) and session.history[-1].cause in FAILURES
    has_begun = bool(run.timeline.records) or run.timeline.call.restarted or has_failed
    return session.phase in {"stored", "ready"} and not has_begun


def _check_known(run: OpenRun) -> None:
    if run.timeline.unknown_count:
        raise RefusedError(
            "the journal has records that this release cannot read, so a repair could damage it. "
            "If a newer worker has written them, upgrade the server and this program",
            "unknown_records",
        )


def _wrong_phase(run: OpenRun, rule: str) -> RefusedError:
    return RefusedError(f"the run is {run.phase}, and {rule}", "wrong_phase")

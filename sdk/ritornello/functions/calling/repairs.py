"""Repairs of runs: rewind to an earlier step, and drop a message.

A repair is a record in the journal: see `ritornello.functions.core.records`. One transaction
writes the record and makes the run due. If the run has changed meanwhile, the transaction fails,
and the repair is retried.

A rewind to 0 deletes all records, so it also helps if the journal is full.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec.structs import replace

from ritornello.client import Client
from ritornello.errors import (
    BadRequest,
    LeaseLost,
    LimitExceeded,
    RevisionMismatch,
    RitornelloError,
    SessionNotFound,
    TxnAborted,
    WrongPhase,
)
from ritornello.fields import Fields, Target, reason_of
from ritornello.functions.core.journal import Journal
from ritornello.functions.core.questions import ASK, question_of
from ritornello.functions.core.records import Record, apply_rewinds, decoded
from ritornello.functions.values.messages import read_message
from ritornello.functions.views import StepView, Timeline
from ritornello.models import SessionView

# These errors mean that the run has changed since it was read.
_QUICKER = (LeaseLost, RevisionMismatch, SessionNotFound, WrongPhase)
_FULL = frozenset(("session_chunks", "session_bytes"))  # limits that a long journal can reach


@dataclass(frozen=True, slots=True)
class Repair:
    """Records to add to a run's journal. With `goes_on`, the run continues at once."""

    records: tuple[Record, ...]
    reason: str
    goes_on: bool
    forgotten: tuple[StepView, ...] = ()  # entries of the timeline that a rewind drops
    call: bytes = b""  # if set, replaces the whole journal before the records are added
    values: dict[str, bytes | None] = field(default_factory=dict)  # published ones, to set back

    def operations(self, view: SessionView) -> list[Fields]:
        """Build the transaction, which fails if the run has changed since it was read."""
        session: Fields = {"id": view.id}
        if view.phase == "active":  # changes of an active run need its epoch
            session["epoch"] = view.epoch
        changes: list[Fields] = [
            {"op": "append", **session, "data": msgspec.json.encode(one)} for one in self.records
        ]
        if self.call:
            changes.insert(0, {"op": "replace", **session, "data": self.call})
        if view.phase == "parked":
            changes.insert(0, {"op": "unpark", **session})
            if not self.goes_on:  # only the holder can park a run, so take it first
                reason = reason_of(view.history[-1].reason if view.history else "")
                changes.append({"op": "take", **session})
                changes.append({"op": "park", **session, "epoch": view.epoch + 1, "reason": reason})
        elif view.phase == "active":  # take the run from its worker, which has the old journal
            changes.append({"op": "store", **session, "repeat_after": 0.0, "reason": self.reason})
        elif self.goes_on:
            changes.append({"op": "store", **session, "repeat_after": 0.0})
        changes[0]["if_revision"] = view.revision
        if self.values:  # at this place, the run is not parked, and its worker still has it
            changes.insert(1, {"op": "set_values", **session, "values": self.values})
        return changes


def rewinding(view: SessionView, to: int) -> Repair:
    """Plan a rewind that drops all entries of the timeline after the first `to`.

    Raises ValueError if there are fewer entries, and TypeError if the session is not a run.
    """
    timeline = Timeline.of(view)
    count = len(timeline.entries)
    if not 0 <= to <= count:
        steps = "1 step" if count == 1 else f"{count} steps"
        raise ValueError(f"the run has {steps}: rewind to a number from 0 to {count}")
    kept = max((one.end for one in timeline.entries[:to]), default=0)
    record = Record(rewind=kept)
    return Repair(
        (record,),
        f"rewound to step {to}",
        goes_on=True,
        forgotten=tuple(timeline.steps(view)[to:]),
        call=b"" if to else _call_after(view, record),
        values=_values_after(view, kept),
    )


def _values_after(view: SessionView, count: int) -> dict[str, bytes | None]:
    """The values that were published after `count` records, as they were before. None: gone."""
    earlier: dict[str, bytes | None] = {}
    changed: dict[str, bytes | None] = {}
    for position, one in apply_rewinds(decoded(view.chunks)[1]):
        for name, text in one.published:
            if position < count:
                earlier[name] = None if text is None else text.encode()
            else:
                changed[name] = earlier.get(name)
    return changed


def _call_after(view: SessionView, rewind: Record) -> bytes:
    """Return the call that replaces the journal for a rewind to 0."""
    journal = Journal([*view.chunks, msgspec.json.encode(rewind)])
    taken = sorted(journal.taken)
    call = replace(journal.call, received=taken, anew=journal.anew)
    return msgspec.json.encode(replace(call, amounts=journal.amounts, variants=journal.variants))


def entries_before(view: SessionView, step: str) -> int:
    """Count the entries before the first step with this name, for `rewinding`.

    Raises ValueError if there is no such step, and TypeError if the session is not a run.
    """
    timeline = Timeline.of(view)
    for number, entry in enumerate(timeline.entries):
        if step in {entry.last.step, entry.label}:
            return number
    note = timeline.trouble
    if note is not None and note.trouble is not None and note.trouble.step == step:
        return len(timeline.entries)  # a failed step has no entry
    raise ValueError(f"the run has no step {step}")


def forgetting(view: SessionView, message: int, *, unparks: bool) -> Repair | None:
    """Plan to drop a message, and to rewind the run if it has received the message.

    Returns None if the message was already dropped. Raises ValueError if the run has no such
    message, or has restarted since it received the message.
    """
    timeline = Timeline.of(view)
    numbers = [one.number for one in view.messages]
    if message not in numbers:
        there = f"it has {', '.join(map(str, numbers))}" if numbers else "it has none"
        raise ValueError(f"the run has no message {message}: {there}")
    if message in timeline.call.received:
        raise ValueError(f"the run has restarted since it received or dropped message {message}")
    is_parked = view.phase == "parked"
    record = Record(forget=message)
    reason = f"message {message} forgotten"
    question = question_of(view.messages[numbers.index(message)])
    for number, entry in enumerate(timeline.entries):
        # Without its answer, a question must be asked again.
        if entry.last.message == message or _has_asked(entry.last, question):
            found = rewinding(view, number)
            goes_on = unparks or not is_parked
            records = *found.records, record
            return Repair(records, reason, goes_on, found.forgotten, found.call, found.values)
    goes_on = unparks and is_parked
    if message in timeline.received and not goes_on:
        return None
    return Repair((record,), reason, goes_on)


def _has_asked(record: Record, question: int | None) -> bool:
    if question is None or record.step != ASK:
        return False
    asked = read_message(bytes(record.value))
    return isinstance(asked, dict) and asked.get("question") == question


async def repair(
    client: Any,  # noqa: ANN401 - of either front
    target: Target,
    plan: Callable[[SessionView], Repair | None],
) -> None:
    """Repair a run as `plan` says. Raises `WrongPhase` if the run has returned."""
    while True:
        view = await Client.get(client, target)
        if view.phase == "done":
            detail = "the run has returned already, so it cannot be repaired"
            raise WrongPhase(
                {
                    "code": "wrong_phase",
                    "outcome": "not_applied",
                    "detail": detail,
                    "phase": view.phase,
                }
            )
        found = plan(view)
        if found is None or await repair_all(client, [(view, found)]):
            return


async def repair_all(
    client: Any,  # noqa: ANN401 - of either front
    repairs: list[tuple[SessionView, Repair]],
) -> int:
    """Repair several runs. Runs that have changed since they were read are skipped.

    Returns the number of repaired runs.
    """
    changes: list[Fields] = [
        {"op": "txn", "operations": one.operations(view)} for view, one in repairs
    ]
    count = 0
    for (view, one), answer in zip(repairs, await client.ask_all(changes), strict=True):
        error = answer.cause if isinstance(answer, TxnAborted) else answer
        if isinstance(error, _QUICKER):
            continue
        if isinstance(error, BadRequest) and one.values:  # below level 8, the values stay
            plain = Repair(one.records, one.reason, one.goes_on, call=one.call)
            count += await repair_all(client, [(view, plain)])
            continue
        if isinstance(error, LimitExceeded) and error.limit in _FULL:
            name = view.key or view.id
            error.detail = (
                f"the journal of run {name} is full, so the run can only be rewound to 0: this "
                "deletes all its records"
            )
        if isinstance(answer, RitornelloError):
            raise error if isinstance(error, RitornelloError) else answer
        count += 1
    return count

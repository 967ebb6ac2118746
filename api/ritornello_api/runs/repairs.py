"""Plans changes of an open run, each as the operations of one transaction.

The transaction fails if the run has changed since it was read. Rewinding and forgetting write the
same bytes as `ritornello.functions.calling.repairs`.
"""

from dataclasses import dataclass, field
from zlib import crc32

import msgspec
from msgspec import Raw
from msgspec.structs import replace

from ritornello_api.runs.records import SCHEDULE, Record
from ritornello_api.runs.status import FAILURES, OpenRun
from ritornello_api.runs.steps import asked_by
from ritornello_api.words import requests as ask
from ritornello_api.words.problems import Refusal, bad_request, refusal
from ritornello_api.words.reserved import question_of

Operations = list[ask.TxnRequest]

_REASON_CHARS = 256
_SLEEPS = "it sleeps"  # a worker's reason, also for timers of asyncio, which no record can end
_encode = msgspec.json.encode


@dataclass(frozen=True, slots=True)
class _Repair:
    """Records to add to a journal. With `goes_on`, the run continues at once."""

    records: tuple[Record, ...]
    reason: str
    goes_on: bool
    call: bytes = b""  # if set, replaces the whole journal first
    values: dict[str, bytes | None] = field(default_factory=dict)  # published ones, to set back

    def operations(self, run: OpenRun) -> Operations:
        session = run.session
        id, epoch = session.id, session.epoch if session.phase == "active" else None
        found: list[ask.Append | ask.Replace | ask.Unpark | ask.Take | ask.Park | ask.Store] = []
        if session.phase == "parked":
            found.append(ask.Unpark(id=id))
        if self.call:
            found.append(ask.Replace(id=id, epoch=epoch, data=self.call))
        found += [ask.Append(id=id, epoch=epoch, data=_encode(one)) for one in self.records]
        if session.phase == "parked":
            if not self.goes_on:  # only the holder can park a run, so take it first
                reason = session.history[-1].reason[:_REASON_CHARS] if session.history else ""
                found += [ask.Take(id=id), ask.Park(id=id, epoch=session.epoch + 1, reason=reason)]
        elif session.phase == "active":  # take the run from its worker, which has the old journal
            found.append(ask.Store(id=id, epoch=epoch, repeat_after=0, reason=self.reason))
        elif self.goes_on:
            found.append(ask.Store(id=id, repeat_after=0))
        found[0].if_revision = session.revision
        if not self.values:
            return [*found]
        # After the first operation, the run is not parked, and its worker still has it.
        return [found[0], ask.SetValues(id=id, epoch=epoch, values=self.values), *found[1:]]


def rewind(run: OpenRun, to: int | str) -> Operations:
    """Keep only the first `to` entries, or the entries before the step with this name."""
    _check_known(run)
    return _rewinding(run, _before(run, to) if isinstance(to, str) else to).operations(run)


def _before(run: OpenRun, step: str) -> int:
    timeline = run.timeline
    for number, entry in enumerate(timeline.entries):
        if step in {entry.last.step, entry.label}:
            return number
    note = timeline.trouble
    if note is not None and note.trouble is not None and note.trouble.step == step:
        return len(timeline.entries)  # a failed step has no entry
    raise bad_request(f"the run has no step {step[:100]!a}")


def _rewinding(run: OpenRun, to: int) -> _Repair:
    entries = run.timeline.entries
    if to > len(entries):
        raise bad_request(f"`to` is {to}; rewind to a number from 0 to {len(entries)}")
    count = max((one.end for one in entries[:to]), default=0)
    return _Repair(
        (Record(rewind=count),),
        f"rewound to step {to}",
        goes_on=True,
        call=b"" if to else _call(run),
        values=_values_after(run, count),
    )


def _values_after(run: OpenRun, count: int) -> dict[str, bytes | None]:
    """The values that were published after `count` records, as they were before. None: gone."""
    earlier: dict[str, bytes | None] = {}
    changed: dict[str, bytes | None] = {}
    for position, one in run.timeline.publishing.items():
        for name, text in one.published:
            if position <= count:
                earlier[name] = None if text is None else text.encode()
            else:
                changed[name] = earlier.get(name)
    return changed


def _call(run: OpenRun) -> bytes:
    """The call that replaces the journal in a rewind to 0, with what must outlast the records."""
    timeline = run.timeline
    call, records = timeline.call, timeline.records
    forgotten = {one.forget for one in records if one.forget is not None}
    amounts = {_digest(one): one.amounts for one in reversed(records) if one.amounts}
    variants = {
        (_digest(one) ^ one.amounts) + one.variant[2]: one.variant[:2]
        for one in reversed(records)
        if one.variant
    }
    call = replace(call, amounts=amounts | call.amounts, variants=variants | call.variants)
    received = sorted({*call.received, *forgotten})
    return _encode(replace(call, received=received, anew=timeline.anew))


def _digest(step: Record) -> int:
    return crc32(_encode(((step.step, step.data, *step.args.items()), step.times)))


def forget(run: OpenRun, number: int, *, unparks: bool) -> Operations:
    """Drop a message, and rewind the run if it has received it. Empty if it is dropped already."""
    _check_known(run)
    timeline, message = run.timeline, run.steps.messages.get(number)
    if message is None:
        raise bad_request(f"the run has no message {number}")
    if number in timeline.call.received:
        raise bad_request(f"the run has restarted since it received or dropped message {number}")
    is_parked = run.session.phase == "parked"
    record, reason = Record(forget=number), f"message {number} forgotten"
    question = question_of(message.name)
    for before, entry in enumerate(timeline.entries):
        # Without its answer, a question must be asked again.
        if entry.last.message == number or (
            question is not None and asked_by(entry.last) == question
        ):
            found = _rewinding(run, before)
            goes_on = unparks or not is_parked
            records = *found.records, record
            return _Repair(records, reason, goes_on, found.call, found.values).operations(run)
    goes_on = unparks and is_parked
    if number in timeline.received and not goes_on:
        return []
    return _Repair((record,), reason, goes_on).operations(run)


def unpark(run: OpenRun) -> Operations:
    """Make a parked run due."""
    if run.session.phase != "parked":
        raise _wrong_phase(run, "only a parked one can be unparked")
    return [ask.Unpark(id=run.session.id, if_revision=run.session.revision)]


def bring_forward(run: OpenRun, now_ms: int) -> Operations:
    """Let a run go on now. For a run that sleeps, this ends the sleep that would end first."""
    session, phase = run.session, run.phase
    if phase == "ready":
        return []
    if phase == "planned" and _is_schedule(run):
        return run_now(run, now_ms)
    waits = (one for one in run.timeline.entries if not run.steps.is_over(one))
    sleeps = [one.last for one in waits if one.last.sleep is not None]
    is_timer = bool(session.history) and session.history[-1].reason == _SLEEPS
    is_put_off = phase == "sleeping" and not sleeps and not is_timer  # a step has raised `Later`
    if phase in {"planned", "failing"} or is_put_off:
        return [ask.Store(id=session.id, repeat_after=0, if_revision=session.revision)]
    if phase not in {"sleeping", "waiting"} or not sleeps:
        raise _wrong_phase(run, "only a start, a retry or an app.sleep can be brought forward")
    _check_known(run)
    first = min(sleeps, key=lambda one: one.sleep or 0)
    over = Record(first.n, first.task, sleep=now_ms, at=now_ms)  # a second record ends a sleep
    return _Repair((over,), "", goes_on=True).operations(run)


def run_now(run: OpenRun, now_ms: int) -> Operations:
    """Replace the planned call of a schedule with one for now."""
    session, call = run.session, run.timeline.call
    if call.at is None or not _is_schedule(run):
        raise refusal(404, "run_not_found", "the function has no schedule")
    has_failed = bool(session.history) and session.history[-1].cause in FAILURES
    is_planned = session.phase in {"stored", "ready"} and not run.timeline.records
    if not is_planned or call.restarted or has_failed:
        summary = run.view(with_details=False).summary
        raise refusal(409, "run_begun", f"the scheduled run has begun: {summary}")
    fields = msgspec.json.decode((session.chunks or [b""])[0], type=dict[str, Raw])
    planned = _encode({**fields, "at": min(call.at, now_ms), "by_hand": True})
    return [
        ask.Replace(id=session.id, data=planned, if_revision=session.revision),
        ask.Store(id=session.id, repeat_after=0),
    ]


def _is_schedule(run: OpenRun) -> bool:
    return run.session.key == SCHEDULE and run.timeline.call.at is not None


def _check_known(run: OpenRun) -> None:
    if run.timeline.unknown_count:
        raise refusal(
            409,
            "unknown_records",
            "the journal has records that this server cannot read, so a repair could damage it. "
            "If a newer worker has written them, upgrade the server",
        )


def _wrong_phase(run: OpenRun, rule: str) -> Refusal:
    return refusal(409, "wrong_phase", f"the run is {run.phase}, and {rule}")

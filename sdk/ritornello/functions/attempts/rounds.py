"""A schedule is one session. Each round replaces its journal with the call of the next one."""

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from ritornello.fields import reason_of
from ritornello.functions.attempts.facts import has_cancel
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.core.ending import AttemptEnding, Timetable
from ritornello.functions.core.journal import Journal
from ritornello.functions.definition import Definition
from ritornello.functions.execution.activation import Activation
from ritornello.functions.schedules.times import Schedule
from ritornello.runs.lines import one_line
from ritornello.runs.records import CANCEL, HANDED_BACK, NO_VALUE, Call, Round
from ritornello.values.encoding import encode

_RESULT_BYTES = 4_096


def drop_cancel(activation: Activation) -> None:
    """Count a cancellation as received, so that it does not reach the next round."""
    messages = (*activation.run_backend.view.messages, *activation.messages)
    activation.journal.taken.update(
        message.number for message in messages if message.name == CANCEL
    )


class Rounds:
    """Describes the current round of a schedule, and encodes the next one."""

    def __init__(self, definition: Definition, run_backend: RunBackend) -> None:
        self._definition = definition
        self._run_backend = run_backend

    @property
    def _plan(self) -> Schedule | None:
        """The schedule that sets the times now. It may have changed during the run."""
        return self._definition.newest.plan or self._definition.newest.schedule

    async def timetable(self, activation: Activation) -> Timetable:
        is_cancelled = await has_cancel(activation)
        at_ms = activation.journal.call.at or 0
        ends = self._run_backend.view.history
        return Timetable(
            at_ms,
            self._run_backend.now_ms,
            self._plan,
            self.give_way_ms(at_ms),
            is_own=self._definition.schedule is not None,
            is_declared=self._definition.newest.is_scheduled,
            handed_back_s=ends[-1].times if ends and ends[-1].reason == HANDED_BACK else 0,
            has_cancel=is_cancelled,
        )

    def give_way_ms(self, at_ms: int) -> int | None:
        """The time at which this run gives way to the next one, if it is failing then."""
        schedule = self._definition.schedule
        plan = self._plan
        if plan is None or schedule is None or not schedule.declared.give_way:
            return None
        return plan.after_ms(at_ms)

    def blocks_next(self, at_ms: int | None) -> bool:
        """Whether this run is a round whose successor is due."""
        plan = self._plan
        return (
            at_ms is not None
            and plan is not None
            and plan.after_ms(at_ms) <= self._run_backend.now_ms
        )

    def next_call(
        self, journal: Journal, ending: AttemptEnding, answer: object, at_ms: int, now_ms: int
    ) -> bytes:
        """Encode the call of a schedule's next round, which says how this one has ended."""
        error = one_line(reason_of(self._run_backend.readable(ending.reason)))
        if ending.is_skipped:
            last = Round("skipped", error=error)
            failing = journal.call.failing
        elif error:
            failures = self._run_backend.failures
            if ending.failure is None:  # this attempt has not failed
                failures -= 1
            last = Round("failed", error=error, failures=failures)
            failing = error
        else:
            last = Round("returned", self._small_result(answer))
            failing = ""

        seal = self._run_backend.seal
        if last.result and seal is not None:
            last = Round(last.outcome, sealed=seal.value("result", bytes(last.result)))

        name = self._definition.name
        call = Call(name, at=at_ms, received=journal.left, last=last, failing=failing)
        if at_ms < now_ms:
            call = replace(call, made_up=now_ms)
        return msgspec.json.encode(self._definition.as_stored(call))

    def without_cancel(self, activation: Activation) -> bytes:
        """Encode the call of a planned round again, without the cancellation of an earlier one."""
        drop_cancel(activation)
        call = replace(activation.journal.call, received=activation.journal.left)
        return msgspec.json.encode(self._definition.as_stored(call))

    def catch_up_call(self, missed: Journal, ending: AttemptEnding) -> bytes:
        """Encode the call of the round that makes up for all missed ones."""
        now_ms = self._run_backend.now_ms
        plan = self._plan
        at_ms = now_ms if plan is None else plan.next_ms(missed.call.at or 0, now_ms)
        return self.next_call(missed, ending, None, at_ms, now_ms)

    def _small_result(self, answer: object) -> msgspec.Raw:
        definition = self._definition
        if definition.history == "full" or (definition.history == "keep" and definition.keep_s):
            with suppress(TypeError):  # a scheduled run may return anything
                result = encode(answer, definition.result_type, "its result")
                if len(result) <= _RESULT_BYTES:
                    return result
        return NO_VALUE

"""Decides whether a round of a schedule runs now, and plans the next round."""

from contextlib import suppress

import msgspec

from ritornello.errors import RitornelloError
from ritornello.fields import reason_of
from ritornello.functions.core.ending import Ending, Next, longest_pause_ms
from ritornello.functions.core.journal import Journal
from ritornello.functions.definition import Definition, time_text
from ritornello.functions.log import log
from ritornello.functions.schedules.times import HAND_BACK_S, Schedule
from ritornello.functions.values.encoding import encode
from ritornello.functions.world.interface import World
from ritornello.runs.failures import PAUSES
from ritornello.runs.lines import one_line
from ritornello.runs.records import HANDED_BACK, NO_VALUE, Call, Round
from ritornello.verdicts import Remove, Store, Verdict

_RESULT_BYTES = 4_096
_MISSED = Ending(Next.NEXT_TIME, reason="it missed its time", is_skipped=True)


class Rounds:
    def __init__(self, definition: Definition, world: World) -> None:
        self._definition = definition
        self._world = world

    @property
    def _plan(self) -> Schedule | None:
        """The schedule that sets the times now. It may have changed during the run."""
        return self._definition.newest.plan or self._definition.newest.schedule

    def start(self, journal: Journal, failure: str, *, has_cancel: bool) -> Ending | bytes | None:
        """None if the round goes on. Otherwise its ending, or a call that runs instead of it."""
        world, plan, at_ms = self._world, self._plan, journal.call.at or 0
        history, now_ms = world.view.history, world.now_ms
        if has_cancel and not journal.length:
            return Ending(Next.VERDICT, Remove())  # it has nothing to undo
        if now_ms < at_ms:  # the worker died after planning this run, but before storing it
            return Ending(Next.VERDICT, _store_until(at_ms, now_ms))
        if plan is None or self._definition.schedule is None:
            is_begun = journal.has_begun and (plan is not None or not self._times_handed_back)
            return None if is_begun or has_cancel else Ending(Next.VERDICT, self._hand_back())
        give_way_ms = self._give_way_ms(at_ms)
        if world.failures > 1 and give_way_ms is not None and give_way_ms <= now_ms:
            run = f"run {world.view.key} of {self._definition.name}"
            log.error("%s gives way to its next scheduled time: %s", run, one_line(failure))
            return Ending(Next.NEXT_TIME, reason=failure)
        has_failed = bool(history) and history[-1].cause not in PAUSES
        if journal.has_begun or journal.call.by_hand or has_failed:
            return None
        if plan.is_skipped(at_ms, now_ms):
            return _MISSED
        if plan.next_ms(at_ms, now_ms) <= now_ms:  # one run makes up for all missed times
            return self._next_call(journal, _MISSED, None, now_ms)
        return None

    def end(self, journal: Journal, ending: Ending, answer: object) -> tuple[bytes, Verdict]:
        """The call of the next round, if this worker can plan it, and the verdict."""
        plan, at_ms, now_ms = self._plan, journal.call.at or 0, self._world.now_ms
        if plan is None:  # a worker with the schedule replays this run, and plans the next one
            return b"", self._hand_back()
        next_ms = plan.next_ms(at_ms, now_ms)
        if ending.reason and not ending.is_skipped:
            next_ms = self._give_way_ms(at_ms) or next_ms  # also if that time has just passed
        call = self._next_call(journal, ending, answer, next_ms)
        return call, _store_until(next_ms, now_ms, ending.reason)

    async def is_retry_too_late(self, at_ms: int | None) -> bool:
        """Whether a run that has failed must give way before its pause would be over."""
        give_way_ms, definition = self._give_way_ms(at_ms), self._definition
        if give_way_ms is None:
            return False
        pause_ms = 0
        with suppress(RitornelloError):  # then it gives way after its pause
            theme = await definition.access.client.theme(definition.theme)
            pause_ms = longest_pause_ms(theme.policy, self._world.failures)
        return self._world.now_ms + pause_ms >= give_way_ms

    def _give_way_ms(self, at_ms: int | None) -> int | None:
        """The time at which this run gives way to the next one, if it is failing then."""
        own, plan = self._definition.schedule, self._plan
        if at_ms is None or plan is None or own is None or not own.declared.give_way:
            return None
        return plan.after_ms(at_ms)

    @property
    def _times_handed_back(self) -> int:
        history = self._world.view.history
        return history[-1].times if history and history[-1].reason == HANDED_BACK else 0

    def _hand_back(self) -> Verdict:
        """Leave a run to workers that have its schedule, or end the schedule if there are none."""
        # Counts the seconds, so that the time without any worker is left out.
        if self._times_handed_back < HAND_BACK_S or self._definition.newest.is_scheduled:
            return Store(1, HANDED_BACK)
        name, time = self._definition.name, time_text(HAND_BACK_S)
        log.warning("ended the schedule of %s, because no worker has had it for %s", name, time)
        return Remove()

    def _next_call(self, journal: Journal, ending: Ending, answer: object, at_ms: int) -> bytes:
        """Encode the call of a schedule's next round, which says how this one has ended."""
        error = one_line(reason_of(self._world.readable(ending.reason)))
        if ending.is_skipped:
            last, failing = Round("skipped", error=error), journal.call.failing
        elif error:
            failures = self._world.failures - (ending.failure is None)
            last, failing = Round("failed", error=error, failures=failures), error
        else:
            last, failing = Round("returned", self._small_result(answer)), ""
        if last.result and (seal := self._world.seal) is not None:
            last = Round(last.outcome, sealed=seal.value("result", bytes(last.result)))
        name = self._definition.name
        call = Call(name, at=at_ms, received=journal.left, last=last, failing=failing)
        return msgspec.json.encode(self._definition.as_stored(call))

    def _small_result(self, answer: object) -> msgspec.Raw:
        definition = self._definition
        if definition.history == "full" or (definition.history == "keep" and definition.keep_s):
            with suppress(TypeError):  # a scheduled run may return anything
                result = encode(answer, definition.result_type, "its result")
                if len(result) <= _RESULT_BYTES:
                    return result
        return NO_VALUE


def _store_until(at_ms: int, now_ms: int, reason: str = "") -> Store:
    return Store(max(at_ms - now_ms, 0) / 1000, reason or "it waits for its next scheduled time")

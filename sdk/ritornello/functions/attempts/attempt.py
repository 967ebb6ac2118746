"""One attempt of a run: reads its journal, executes its function, and ends the worker's hold."""

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import chain
from traceback import format_exception
from typing import Any

import msgspec
from msgspec.structs import replace

from ritornello.errors import (
    BadRequest,
    LimitExceeded,
    RitornelloError,
    SecretMissing,
    UnseenMessages,
    needs_newer_server,
)
from ritornello.fields import reason_of
from ritornello.functions.attempts import asking
from ritornello.functions.attempts.giving_up import give_up
from ritornello.functions.attempts.rounds import Rounds
from ritornello.functions.core.ending import (
    Circumstances,
    Ending,
    Next,
    Outcome,
    ending_of,
    given_up,
)
from ritornello.functions.core.fitting import HAND_BACK
from ritornello.functions.core.interruptions import is_cancel_in
from ritornello.functions.core.journal import Diverged, Journal
from ritornello.functions.core.order import ROOM
from ritornello.functions.definition import Definition, time_text
from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.clean_ups import is_guarded
from ritornello.functions.execution.current import CurrentRun
from ritornello.functions.execution.frames import callers
from ritornello.functions.hooks import Around
from ritornello.functions.log import log
from ritornello.functions.values.encoding import encode
from ritornello.functions.values.final import mark_final, summary_of
from ritornello.functions.world.interface import World
from ritornello.functions.world.kept_steps import keep_steps
from ritornello.functions.world.large import ADVICE, LARGE_BYTES
from ritornello.functions.world.suspects import last_end
from ritornello.models import SessionView
from ritornello.runs import questions
from ritornello.runs.failures import LOSS, failures_in_a_row
from ritornello.runs.lines import one_line
from ritornello.runs.records import (
    CANCEL,
    ENDED,
    KEPT_APART,
    NEEDS_SECRET,
    RESTARTS,
    Call,
    Record,
    Round,
    Trouble,
    in_a_row,
)
from ritornello.tracebacks import hide_ours
from ritornello.verdicts import Finish, Park, Remove, Store, Verdict

_UPGRADE_S = 10.0  # retry delay for storing a result while the cluster is being upgraded
_RESULT_BYTES = 1 << 20  # default, if the cluster does not report its limit
_TRACE_CHARS = 8_000

_CANNOT_UNDO = (
    "the run was asked to undo its steps, but this worker's function has no undo=True: deploy "
    "that, or end the run with cancel(force=True)"
)
_UNKNOWN_PATCH = "the run has the patch {!r}. Start a worker with the code that has this patch"
_NO_VERDICT = (
    "it returned {}(), which only handlers may do: return the result or nothing, and raise Park() "
    "to park the run"
)
_NOT_SEALED = "%s is not sealed, because it was started by code without sealed=True"
_HANDED_BACK = Ending(Next.VERDICT, HAND_BACK)

Activate = Callable[[World, Definition, Journal], Activation]

attempting: ContextVar[tuple[str, str, str | None, int] | None] = ContextVar(
    "ritornello_attempt", default=None
)
"""For logs: the name of the current run's function, the run's id and key, and the attempt."""


async def function_of(activation: Activation) -> Callable[[], Any]:
    """Bind the arguments of a run to its function. Raises TypeError for wrong arguments."""
    definition, call = activation.definition, activation.journal.call
    if isinstance(call.args, str):
        call = await definition.large.with_arguments(call)
        activation.know(call)
    args, kwargs = definition.arguments(call)
    return partial(definition.call, *args, **kwargs)


class Attempt:
    def __init__(self, definition: Definition, world: World, activate: Activate) -> None:
        self._definition = definition.newest
        self._rounds = Rounds(self._definition, world)
        self._give_up = partial(give_up, self._definition, world)
        self._world = world
        self._activate = activate
        self.activation: Activation | None = None  # None if the journal cannot be read
        self._seen = 0  # messages, when the function has ended. `_has_cancel` may read more
        self._around: Around | None = None
        self._error: Exception | None = None  # for the hooks

    async def work(self) -> Verdict | None:
        """Run the function once. Returns the verdict for the run, or raises the function's error.

        Returns None if the run has ended already.
        """
        world = self._world
        attempting.set((self._definition.name, world.view.id, world.view.key, world.failures))
        try:
            try:
                ending = await self._execute()
                if ending.failure is None:
                    return await self._verdict(ending)
            except Exception as error:
                if world.loss is not None:
                    raise
                ending = ending_of(Outcome(error), self._circumstances())
                if ending.failure is None:
                    return await self._verdict(ending)
            assert ending.failure is not None  # noqa: S101 - for mypy
            if world.loss is None:
                self._error = ending.failure
                last = last_end(world.view)
                gives_up = ending.next is Next.VERDICT or (last and last.cause == "parked")
                if gives_up and await self._misses_cancel():
                    return await self._remove_cancelled(summary_of(ending.failure))
                await self._fail(ending, ending.failure)
            raise ending.failure  # noqa: TRY301 - for the worker, which counts failures
        except BaseException as error:
            self._log_interruption(error)
            raise
        finally:
            world.leave()
            if self._around is not None:
                self._around.leave(self._error)
            self._error = None  # its traceback refers to this object

    async def _verdict(self, ending: Ending) -> Verdict | None:
        verdict = await self._end(ending)
        return verdict and self._world.with_readable_reason(verdict)

    def _enter_hooks(self, activation: Activation) -> None:
        hooks, run = (*self._definition.hooks,), CurrentRun(activation)
        activation.around_step = lambda it, name: Around(
            hooks, lambda one: one.step(CurrentRun(it), name)
        )
        self._around = Around(hooks, lambda one: one.attempt(run))
        self._around.enter()

    @property
    def _run(self) -> str:
        view = self._world.view
        return f"run {one_line(view.key or view.id)} of {self._definition.name}"

    def _circumstances(self) -> Circumstances:
        definition, activation = self._definition, self.activation
        return Circumstances(
            self._world.failures,
            definition.attempts,
            definition.final,
            activation is not None and activation.journal.call.at is not None,
            bool(self._world.view.group),
            self._world.now_ms,
            None if activation is None else activation.deadline_ms,
        )

    async def _execute(self) -> Ending:
        definition, world = self._definition, self._world
        try:
            journal = world.read_journal(definition.access.backend.secrets)
        except TypeError as error:
            return await self._unfit(error)
        except SecretMissing as error:
            return await self._lacks_secret(error)
        if definition.is_sealed and world.seal is None and not journal.length:
            log.warning(_NOT_SEALED, self._run)
        world.failing = journal.failing
        if journal.failures is not None:
            view = world.view
            world.failures = failures_in_a_row(view.history, view.attempts, journal.failures)
            attempting.set((definition.name, view.id, view.key, world.failures))
        if not await world.admit(definition.attempts):
            return Ending(Next.VERDICT, Store(1, KEPT_APART, "shutdown"))
        activation = self.activation = self._activate(world, definition, journal)
        if definition.timeout_s is not None:
            world.limit(definition.timeout_s)
        if journal.call.at is not None:
            has_cancel = await self._has_cancel()
            instead = self._rounds.start(journal, self._last_failure(), has_cancel=has_cancel)
            if isinstance(instead, Ending):
                return instead
            if instead is not None:
                taken = await self._begin_anew(activation, instead)
                world.view = replace(world.view, chunks=(instead,))
                journal = world.read_journal(definition.access.backend.secrets)
                journal.taken.update(taken)
                activation = self.activation = self._activate(world, definition, journal)
        if definition.hooks:
            self._enter_hooks(activation)
        # Perhaps the run crashes its workers.
        if world.failures > definition.attempts and not definition.has_own_attempts:
            reason = in_a_row(world.failures - 1, self._last_failure())
            ending = given_up(reason, self._circumstances())
            if ending.next is Next.NEXT_TIME:
                log.error("%s waits for its next scheduled time: %s", self._run, one_line(reason))
            return ending
        messages = world.view.messages
        was_cancelled = bool(messages) and is_cancel_in(messages, journal.taken)
        if was_cancelled and not definition.can_undo:
            return await self._unfit(TypeError(_CANNOT_UNDO))
        try:
            function = await function_of(activation)
        except TypeError as error:
            return await self._unfit(error)
        # A retry, a schedule and a task of Django need their checks before each wake-up.
        if world.failures == 1 and journal.call.at is None and not definition.has_own_attempts:
            activation.stay = None if world.is_test or world.can_kill else _stay
        outcome = await activation.execute(function)
        if world.is_stored:
            return Ending(Next.VERDICT)
        self._definition = activation.definition  # a task gives it options of its own
        self._seen = activation.order.seen
        if isinstance(outcome.error, SecretMissing) and _is_of_worker(activation, outcome.error):
            return await self._lacks_secret(outcome.error)  # for a message, or a child's result
        if await self._hands_back(activation, outcome):
            return _HANDED_BACK
        # After a timeout that has failed the attempt, the next one waits for the same answer.
        if activation.inbox and outcome.error is None:
            await asking.close_all(activation, but=activation.questions)
        await world.close_output()
        if outcome.error is not None and not was_cancelled and await self._has_cancel():
            outcome = outcome._replace(has_new_cancel=True)
        if await self._has_cancel():
            await activation.cancel_others([])  # also if no operation has raised `Cancelled`
        if outcome.is_told and all(one.name != CANCEL for one in activation.messages):
            outcome = outcome._replace(overdue=self._overdue(activation))
        ending = ending_of(outcome, self._circumstances())
        parks_as_overdue = outcome.overdue and ending.verdict == Park(outcome.overdue)
        if parks_as_overdue and self._is_late(activation) and await self._blocks_group():
            return Ending(Next.VERDICT, await self._leave_group(activation, outcome.overdue))
        if outcome.overdue and ending.next is Next.NEXT_TIME and ending.reason == outcome.overdue:
            log.error("%s waits for its next scheduled time: %s", self._run, ending.reason)
        if outcome.leaves is not None and outcome.leaves.cause == "failed":
            log.warning("%s was interrupted, and has failed: %s", self._run, outcome.leaves.reason)
            self._error = TimeoutError(outcome.leaves.reason)
        is_put_off = outcome.error is not None and isinstance(ending.verdict, Store)
        if is_put_off and journal.call.at is not None and not activation.order.length:
            await world.append([Record(0)])  # so that the scheduled run does not count as missed
        return ending

    async def _hands_back(self, activation: Activation, outcome: Outcome) -> bool:
        """Whether another worker gets the run, instead of this outcome: see `fitting`."""
        error, journal = outcome.error, activation.journal
        if activation.is_handed_back or (error is None and outcome.leaves is not None):
            return activation.is_handed_back
        if isinstance(error, Diverged):
            if patches := [name for kind, name in journal.unknown if kind == "patch"]:
                error.args = (f"{error.what}: {_UNKNOWN_PATCH.format(patches[-1])}",)
            return bool(await self._decline(error))
        if error is not None and journal.unasked and activation.order.failure is None:
            return bool(await self._world.decline())  # other code came further
        return await activation.hands_back()

    async def _lacks_secret(self, error: SecretMissing) -> Ending:
        """Hand the run back, however long it takes until a worker has the secret."""
        reason, history = NEEDS_SECRET + error.secret_id, self._world.view.history
        if not history or history[-1].reason != reason:
            log.warning("%s is handed back, because %s", self._run, error.detail)
        await self._world.decline()
        return Ending(Next.VERDICT, Store(HAND_BACK.after, reason, "shutdown"))

    async def _decline(self, error: Exception) -> int | None:
        """Count the live workers that may fit the run. If there are none, the error says so."""
        others = await self._world.decline()
        if others == 0:
            error.args = (f"{error} (no live worker has code that fits)",)
        return others

    async def _unfit(self, error: TypeError) -> Ending:
        """Hand back a run that this code cannot begin, or raise the error.

        A wrong type of an argument is final if no live worker fits. Other names or another number
        are not: their caller may be deployed before its workers.
        """
        others = await self._decline(error)
        if others:
            return _HANDED_BACK
        is_new = self.activation is not None and not self.activation.journal.has_operations
        is_wrong_type = isinstance(error.__cause__, msgspec.ValidationError)
        # The successor of a worker that stops may not have started yet.
        if others == 0 and is_new and is_wrong_type and not self._world.is_stopping:
            mark_final(error)
        raise error

    def _is_late(self, activation: Activation) -> bool:
        return activation.deadline_ms is not None and activation.deadline_ms <= activation.clock_ms

    def _overdue(self, activation: Activation) -> str:
        deadline_s = self._definition.deadline_s
        if deadline_s is not None and self._is_late(activation):
            return f"it has not ended within its deadline of {time_text(deadline_s)}"
        return "it has undone its steps at an earlier deadline: rewind it to before that"

    async def _blocks_group(self) -> bool:
        """Whether the later runs of the group wait for this one. An operator may have set that."""
        if not self._world.view.group:
            return False
        definition = self._definition
        with suppress(RitornelloError):
            theme = await definition.access.client.theme(definition.theme)
            return bool(theme.policy.in_order)
        return bool(definition.defaults.get("in_order"))

    async def _leave_group(self, activation: Activation, reason: str) -> Verdict | None:
        """Remove a late run. If it were parked, the later runs would miss their deadlines too."""
        error = TimeoutError(reason)
        await self._record_failure(activation, error)
        if not self._world.view.history:  # the history reads errors only of runs that were stored
            return Store(0, reason)
        self._error = error
        log.error("%s is removed, so that its group goes on: %s", self._run, reason)
        return None if await self._give_up(activation, Remove(), reason) else Remove()

    async def _has_cancel(self) -> bool:
        """Whether a message asks the function to undo its steps."""
        activation = self.activation
        if activation is None or not self._definition.can_undo or self._world.loss is not None:
            return False
        messages = await activation.read_messages() if self._world.has_mail else activation.messages
        return is_cancel_in((*self._world.view.messages, *messages), activation.journal.taken)

    async def _misses_cancel(self) -> bool:
        """Whether the run is cancelled, but its function has stopped before it could be told.

        This is false if a step has failed, or if the code does not fit the journal. Then a repair
        lets the function undo its steps.
        """
        activation = self.activation
        if activation is None or not await self._has_cancel():
            return False
        order = activation.order
        if order.is_told or order.failure is not None or order.is_replaying:
            return False
        # A `Park` of a step has a traceback. The worker's own, as for a lost result, has none.
        return order.end is None or (isinstance(order.end, Park) and not order.end.__traceback__)

    async def _remove_cancelled(self, reason: str) -> Verdict:
        """End a cancelled run that would otherwise be parked after each cancellation."""
        if self.activation is not None:
            await self.activation.cancel_others([])
        log.warning(
            "%s was cancelled without undoing its steps, because it stops before its next one: %s",
            self._run,
            one_line(reason),
        )
        return Remove()

    async def _end(self, ending: Ending) -> Verdict | None:
        """Do what was decided. Returns the verdict, unless it is given already."""
        activation, verdict = self.activation, ending.verdict
        if ending.next is Next.REMOVE:
            log.info("%s was cancelled", self._run)
            return Remove()
        has_ended = ending.next in {Next.FINISH, Next.NEXT_TIME}
        if activation is not None and has_ended and isinstance(activation.answer, Verdict):
            verdict = Park(_NO_VERDICT.format(type(activation.answer).__name__))
        elif activation is not None and ending.next is Next.FINISH:
            verdict = await self._finish(activation)
        elif activation is not None and ending.next is Next.NEXT_TIME:
            verdict = await self._until_next(activation, ending)
        elif activation is not None and activation.anew is not None and ending.next is Next.RESTART:
            verdict = await self._restart(activation, activation.anew)
        elif isinstance(verdict, Store) and verdict.pause_group:
            verdict = await self._pause_group(verdict)
        if isinstance(verdict, Park) and ending.failure is None:
            self._error = verdict
            if await self._misses_cancel():
                return await self._remove_cancelled(verdict.reason)
            log.error("%s is parked: %s", self._run, one_line(verdict.reason))
            if self._world.seal and activation is not None and activation.order.length < ROOM:
                with suppress(RitornelloError):  # a reason has no room for a sealed text
                    await self._world.append([Record(0, parked=reason_of(verdict.reason))])
        if isinstance(verdict, Park):
            why = ending.failure or verdict.reason
            return None if await self._give_up(activation, verdict, why) else verdict
        return verdict

    async def _fail(self, ending: Ending, error: Exception) -> None:
        """Log and record a failure, and give up the run if that was decided."""
        world, attempts = self._world, self._definition.attempts
        at_ms = None if self.activation is None else self.activation.journal.call.at
        if ending.next is Next.RETRY and await self._rounds.is_retry_too_late(at_ms):
            ending = Ending(Next.NEXT_TIME, reason=summary_of(error), failure=error)
        follows = {Next.RETRY: "will be retried", Next.VERDICT: "is parked"}.get(
            ending.next, "waits for its next scheduled time"
        )
        hide_ours(error)
        # In a test, attempts follow each other at once, so log only the first and last traceback.
        is_news = not world.is_test or world.failures in {1, attempts}
        log.log(
            logging.WARNING if ending.next is Next.RETRY else logging.ERROR,
            "%s failed, and %s; this was attempt %d of %d",
            self._run,
            follows + ", because this error is final" * ending.is_final,
            world.failures,
            attempts,
            exc_info=error if is_news else None,
        )
        if self.activation is not None:
            await self._record_failure(self.activation, error)
        world.note_failure(summary_of(error))
        if ending.next is not Next.RETRY and (verdict := await self._end(ending)) is not None:
            await world.give(verdict)
        elif ending.next is Next.RETRY and world.pause_s is not None:
            await world.give(Store(world.pause_s, summary_of(error), "failed"))

    async def _record_failure(self, activation: Activation, error: Exception) -> None:
        """Record the traceback of a failure, unless the last failure was the same."""
        failure = activation.order.failure
        step = "" if failure is None else failure.record.step or ""
        trace = "".join(format_exception(error))[-_TRACE_CHARS:]
        trace = trace.encode(errors="backslashreplace").decode()  # as in the name of a file
        key = None if failure is None else failure.work.used_key
        published = () if failure is None else failure.work.record.published
        trouble = Trouble(summary_of(error), trace, step, key)
        if trouble != activation.journal.trouble and activation.order.length < ROOM:
            with suppress(RitornelloError, TypeError):
                await self._world.append([Record(0, published=published, trouble=trouble)])

    def _log_interruption(self, error: BaseException) -> None:
        loss = self._world.loss
        if loss is None:
            if not isinstance(error, Exception):
                log.info("%s was interrupted, and will continue later", self._run)
        elif loss.cause == "removed":
            log.info("%s was cancelled", self._run)
        elif loss.cause == "overdue":
            log.warning("%s was interrupted, and has failed: %s", self._run, loss)
            self._error = TimeoutError(str(loss))
        else:
            log.warning(
                "this worker has lost %s, which will continue on any worker: %s",
                self._run,
                str(loss).replace("the session", "it"),
            )

    def _last_failure(self) -> str:
        last = last_end(self._world.view)
        if last is not None and last.cause == "failed" and last.reason:
            return last.reason
        return LOSS

    async def _finish(self, activation: Activation) -> Verdict | None:
        """Store the result of a run. Returns None, or a verdict if the run does not end."""
        definition, world = self._definition, self._world
        what = f"{definition.name}: its result"
        try:
            result = encode(activation.answer, definition.result_type, what)
        except TypeError as error:  # another attempt would not help
            return Park(str(error))
        if definition.keeps_steps and definition.keep_s:
            client = definition.access.client
            await keep_steps(
                client, definition.name, world.view.id, definition.keep_s, world.now_ms
            )
        # If the last wait for a message has timed out, the run must not end if one has come since.
        needs_all = not activation.is_blank and activation.order.needs_all_messages
        seen = self._seen if needs_all else None
        data = bytes(result)
        try:
            if len(data) > LARGE_BYTES or world.seal is not None:
                data = await definition.large.fitted(data, "result", world.seal)
            await world.give(Finish(data, definition.keep_s, seen))
        except UnseenMessages:
            return Store(0, "it has another message to receive")
        except (BadRequest, LimitExceeded) as error:
            if error.retryable:
                raise
            if needs_newer_server(error):
                log.warning("%s cannot be stored yet, and the run is retried: %s", what, error)
                return Store(_UPGRADE_S, "its result could not be stored yet")
            # Another attempt would not help.
            return Park(f"{what} {_refused(len(data), definition.keep_s, error)}")
        return None

    async def _restart(self, activation: Activation, call: Call) -> Verdict:
        try:
            was = activation.journal.call
            activation.journal.taken.difference_update(activation.unused)
            call = replace(call, parent=was.parent, failing=was.failing, last=Round("restarted"))
            call = replace(call, received=activation.journal.left)
            call = replace(call, context=was.context, outlives=was.outlives)
            large = self._definition.large
            seal = self._definition.seal if self._world.seal is None else large.new_seal()
            await self._begin_anew(activation, await large.chunk_of(call, seal))
        except (BadRequest, LimitExceeded) as error:
            if error.retryable:
                raise
            return Park(f"the run cannot restart: {error}")
        return Store(0, RESTARTS)

    async def _begin_anew(
        self, activation: Activation, call: bytes, failure: Exception | str = ""
    ) -> Collection[int]:
        """Replace the journal with a new call. Drops and returns the received messages."""
        await asking.close_all(activation)
        messages = (*self._world.view.messages, *activation.messages)
        taken = activation.journal.taken | {
            one.number
            for one in messages
            if one.name == ENDED or questions.belongs_to_question(one.name)
        }
        if failure:
            await self._give_up(activation, _with_received(call, taken), failure)
        try:
            await self._world.replace(call, taken)
        except BadRequest:
            await self._world.replace(_with_received(call, taken), ())
        return taken

    async def _pause_group(self, verdict: Store) -> Store | None:
        """Store a run, and pause its group. If the cluster cannot, return another verdict."""
        try:
            await self._world.give(verdict)
        except BadRequest as error:
            log.warning("%s continues later, but its group is not paused: %s", self._run, error)
            return Store(verdict.after, "it continues later")
        return None

    async def _until_next(self, activation: Activation, ending: Ending) -> Verdict:
        """Replace this run with the next one of the schedule."""
        if await self._has_cancel():
            return Remove()
        call, verdict = self._rounds.end(activation.journal, ending, activation.answer)
        if call:
            failure = "" if ending.is_skipped else ending.failure or ending.reason
            await self._begin_anew(activation, call, failure)
        return verdict


async def _stay(activation: Activation, verdict: Store) -> SessionView | None:
    """Keep the function in memory while its run is stored. Returns the run if it can go on."""
    definition, world = activation.definition, activation.world

    def fits(view: SessionView) -> bool:
        names = {one.name for one in view.messages if one.number >= (verdict.seen or 0)}
        return bool(names) and CANCEL not in names and definition.newest is definition

    # A late clean-up would keep a lock from other runs, or disturb the run on its next worker.
    if CANCEL in activation.heard or any(map(is_guarded, chain(callers(), *activation.frames()))):
        return None
    if questions.QUESTION in activation.heard:
        await asking.close_all(activation, but=activation.questions)
    await world.close_output()
    return await world.stay(verdict, fits)


def _is_of_worker(activation: Activation, error: Exception) -> bool:
    """Whether an error comes from the worker, and not from the function or one of its steps."""
    return activation.order.end is error and activation.order.failure is None


def _with_received(call: bytes, taken: Collection[int]) -> bytes:
    """List the received messages in a call. A transaction and an older cluster cannot drop them."""
    decoded = msgspec.json.decode(call, type=Call)
    return msgspec.json.encode(replace(decoded, received=sorted(taken)))


def _refused(size_bytes: int, keep_s: float, error: BadRequest | LimitExceeded) -> str:
    """Explain why a result cannot be stored, and what to do."""
    bound = _RESULT_BYTES if error.code == "too_large" else None
    if isinstance(error, LimitExceeded) and error.limit in {"chunk_bytes", "session_bytes"}:
        bound = error.bound
    if bound is None:
        return f"cannot be kept for {keep_s:g} s: {error.detail}"
    return f"has {size_bytes:,} bytes, and the limit is {bound:,}: {ADVICE}"

"""Definitions of functions: how to encode their calls, and how to execute their runs."""

import inspect
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import cached_property, partial
from traceback import format_exception
from typing import Any

import msgspec

from ritornello.errors import BadRequest, LimitExceeded, StepFailed, UnseenMessages
from ritornello.fields import Seconds
from ritornello.functions.activation import Activation
from ritornello.functions.encoding import decode, encode, types_of
from ritornello.functions.final import Final, checked, first_error, summary_of
from ritornello.functions.interruptions import is_cancel_in
from ritornello.functions.journal import Call, Journal
from ritornello.functions.kept import keep_steps, theme_of_steps
from ritornello.functions.large import ADVICE, LargeValues
from ritornello.functions.rehearsal import Rehearsal
from ritornello.functions.schedules import Schedule
from ritornello.functions.timeline import PAUSES, failures_in_a_row
from ritornello.held import HeldSession
from ritornello.lines import one_line
from ritornello.names import theme_number
from ritornello.origins import Origin
from ritornello.times import seconds_of
from ritornello.tracebacks import hide_ours
from ritornello.verdicts import Finish, Park, Remove, Store, Verdict

_log = logging.getLogger("ritornello.functions")
_UPGRADE_S = 10.0  # retry delay for storing a result while the cluster is being upgraded
_RESULT_BYTES = 1 << 20  # default, if the cluster does not report its limit

_CANNOT_UNDO = (
    "the run was asked to undo its steps, but this worker's function has no undo=True: deploy "
    "that, or end the run with cancel(force=True)"
)

_OWN = ("key", "after", "priority", "group")  # arguments of `start`
_MANY = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


class Definition:
    """A durable function with its options."""

    def __init__(
        self,
        call: Callable[..., Any],
        name: str | None,
        attempts: int,
        keep: Seconds,
        schedule: Schedule | None,
        final: Final,
        *,
        steps_to: Callable[[], Awaitable[Any]] | None = None,
        defaults: dict[str, int] | None = None,
        timeout: Seconds | None = None,
        undo: bool = False,
    ) -> None:
        """`steps_to` returns the client that stores the steps of finished runs."""
        found = name or getattr(call, "__name__", "")
        try:
            self.theme = theme_number(found)
        except ValueError as error:
            raise ValueError(f"{error}; choose another with function(name=...)") from None
        if attempts < 1:
            raise ValueError(f"attempts is {attempts!r}; it must be 1 or more")
        self.name = found
        self.call = call
        self.attempts = attempts
        self.keep_s = seconds_of(keep, "keep")
        self.schedule = schedule
        self.defaults = defaults or {}  # of the theme's policy
        self.timeout_s = None if timeout is None else seconds_of(timeout, "timeout")
        if self.timeout_s == 0:
            raise ValueError("timeout is 0, so no attempt could succeed")
        self.can_undo = undo
        # The errors of steps that the function can catch.
        self.final: tuple[type[Exception], ...] = (StepFailed, *checked(final))
        self._steps_to = steps_to
        if steps_to is not None:
            theme_of_steps(found)
        self.app: Any = None  # set by the app
        self.large: LargeValues  # also set by the app
        self.rehearsal: Rehearsal | None = None  # set while a test runs the function
        self.has_warned = False  # whether the log already says that no worker takes its runs
        self.origin = Origin(call)
        self.successor: Definition | None = None  # a newer definition of the function
        self._signature = inspect.signature(call)
        kinds = {one.kind for one in self._signature.parameters.values()}
        self._is_simple = kinds <= {inspect.Parameter.POSITIONAL_OR_KEYWORD}
        for one in self._signature.parameters.values():
            if one.kind is one.KEYWORD_ONLY and one.name in _OWN:
                raise ValueError(
                    f"{found} cannot have the keyword argument {one.name}: `start` has it too"
                )
            if schedule and one.default is one.empty and one.kind not in _MANY:
                raise ValueError(
                    f"{found} has a schedule, so its argument {one.name} needs a default"
                )

    def replace(self, before: "Definition") -> None:
        """Replace an earlier definition of the same function.

        Workers use the new definition for the next runs that they take. Raises ValueError if the
        definitions are of different functions.
        """
        if not self.origin.is_again(before.origin):
            raise ValueError(
                f"two functions have the name {before.name}, at {before.origin} and at "
                f"{self.origin}: rename one of them with function(name=...)"
            )
        self.rehearsal = before.rehearsal
        before.successor = self

    @property
    def newest(self) -> "Definition":
        """The latest definition of the function."""
        found = self
        while found.successor is not None:
            found = found.successor
        return found

    @property
    def missing(self) -> str:
        """The possible reasons why a run is missing, and how to keep results longer."""
        return (
            f'was cancelled, or its result has expired: {self.name} has keep="{_text(self.keep_s)}"'
            " in this program. To keep results longer, set a longer `keep` in @app.function"
        )

    @property
    def keeps_steps(self) -> bool:
        """Whether the steps of a run are kept together with its result."""
        return self._steps_to is not None

    @property
    def now_ms(self) -> int:
        """The wall clock of this machine, or the clock of a test."""
        return round(time.time() * 1000) if self.rehearsal is None else self.rehearsal.now_ms

    @property
    def result_type(self) -> Any:  # noqa: ANN401 - any type
        """The function's return annotation."""
        return self._types.get("return", Any)

    @cached_property
    def _types(self) -> dict[str, Any]:
        return types_of(self.call)  # read late: annotations may name classes that are defined later

    def call_with(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Encode the arguments of a call. Raises TypeError for wrong arguments."""
        args, kwargs = self._converted(args, kwargs, encode)
        return Call(self.name, list(args), kwargs)

    async def arguments(
        self, call: Call, activation: Activation
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Decode the arguments of a call. Raises TypeError for wrong arguments."""
        if isinstance(call.args, str):
            call = await self.large.with_arguments(call)
            activation.known.add(msgspec.json.encode(call))  # steps are told apart by their ids
        if call.function != self.name:
            raise TypeError(f"this run belongs to {call.function}, not to {self.name}")
        return self._converted(tuple(call.args), call.kwargs, decode)

    def _converted(
        self,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        convert: Callable[[Any, Any, str], Any],
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Encode or decode each argument by its annotation."""
        if self._is_simple and not kwargs and len(args) == len(self._signature.parameters):
            return tuple(map(convert, args, *self._places)), {}  # `bind` is slow
        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self.name}: {error}") from None
        for name, value in bound.arguments.items():
            kind = self._types.get(name, Any)
            what = f"{self.name}: argument {name}"
            match self._signature.parameters[name].kind:
                case inspect.Parameter.VAR_POSITIONAL:
                    bound.arguments[name] = tuple(convert(one, kind, what) for one in value)
                case inspect.Parameter.VAR_KEYWORD:
                    found = {key: convert(one, kind, what) for key, one in value.items()}
                    bound.arguments[name] = found
                case _:
                    bound.arguments[name] = convert(value, kind, what)
        return bound.args, bound.kwargs

    @cached_property
    def _places(self) -> tuple[list[Any], list[str]]:
        """The annotation of each parameter, and what errors call its argument."""
        names = list(self._signature.parameters)
        kinds = [self._types.get(one, Any) for one in names]
        return kinds, [f"{self.name}: argument {one}" for one in names]

    def planned(self, at_ms: int, received: Iterable[int] = ()) -> bytes:
        """Encode the call of a scheduled run. `received` has the messages that earlier runs got."""
        return msgspec.json.encode(Call(self.name, at=at_ms, received=sorted(received)))

    async def work(self, activation: Activation) -> Verdict | None:
        """Run the function once. Returns the verdict for the run, or raises the function's error.

        Returns None if the run has ended already.
        """
        if self.successor is not None:
            return await self.newest.work(activation)
        session = activation.session
        if self.rehearsal is not None:
            activation.rehearsal = self.rehearsal
            self.rehearsal.begun(activation)
        run = f"run {one_line(session.key or session.id)} of {self.name}"
        at_ms: int | None = None
        journal: Journal | None = None
        try:
            activation.journal = journal = Journal(session.chunks)
            activation.final, activation.app = self.final, self.app
            activation.large = self.large
            activation.can_undo = self.can_undo
            if self.timeout_s is not None:
                session.bound(total=self.timeout_s)
            at_ms = journal.call.at
            verdict = None
            if at_ms is not None:
                verdict = await self._unless_due(activation, at_ms)
                at_ms = activation.journal.call.at
            before = _failures(session) - 1
            if verdict is None and before >= self.attempts:  # perhaps the run crashes its workers
                reason = _in_a_row(before, _last_failure(session))
                verdict = await self._given_up(activation, at_ms, reason)
            if verdict is None:
                if not self.can_undo and is_cancel_in(session.messages, journal.taken):
                    raise TypeError(_CANNOT_UNDO)  # noqa: TRY301 - fails like any other attempt
                args, kwargs = await self.arguments(journal.call, activation)
                function = partial(self.call, *args, **kwargs)
                verdict = await activation.execute(function)
                if isinstance(verdict, Remove) and activation.is_cancelled:
                    _log.info("%s was cancelled", run)
                elif isinstance(verdict, Remove):
                    verdict = await self._returned(activation, at_ms)
                elif isinstance(verdict, Store) and verdict.pause_group:
                    verdict = await _pause_group(session, verdict, run)
        except BaseException as error:
            loss = session.core_held.loss
            if loss is not None and loss.cause == "removed":
                _log.info("%s was cancelled", run)
            elif loss is not None and session.is_overdue:
                _log.warning("%s was interrupted, and has failed: %s", run, loss)
            elif loss is not None:
                _log.warning(
                    "this worker has lost %s, which will continue on any worker: %s", run, loss
                )
            elif not isinstance(error, Exception):
                _log.info("%s was interrupted, and will continue later", run)
            else:
                failures = _failures(session)
                follows = "will be retried"
                is_final = isinstance(first_error(error), self.final)
                if is_final or failures >= self.attempts:
                    follows = "is parked" if at_ms is None else "waits for its next scheduled time"
                    follows += ", because this error is final" * is_final
                hide_ours(error)
                # In a test, attempts follow each other at once, so log only the first and last
                # traceback.
                is_news = self.rehearsal is None or failures in {1, self.attempts}
                _log.warning(
                    "%s failed, and %s; this was attempt %d of %d",
                    run,
                    follows,
                    failures,
                    self.attempts,
                    exc_info=error if is_news else None,
                )
                if journal is not None:
                    await activation.record_failure(
                        summary_of(error), "".join(format_exception(error))
                    )
                session.is_reported = True
                session.trouble = trouble = summary_of(error)
                if is_final:
                    await session.give(await self._given_up(activation, at_ms, trouble))
                elif failures >= self.attempts:
                    reason = _in_a_row(failures, trouble)
                    await session.give(await self._given_up(activation, at_ms, reason))
            raise
        if isinstance(verdict, Park):
            _log.warning("%s is parked: %s", run, one_line(verdict.reason))
        return verdict

    async def _given_up(self, activation: Activation, at_ms: int | None, reason: str) -> Verdict:
        """Choose the verdict for a run that has failed too often, or with a final error."""
        if at_ms is None:
            return Park(reason)
        # A scheduled function is not parked: it runs again at its next time.
        return await self._until_next(activation, at_ms, reason)

    async def _returned(self, activation: Activation, at_ms: int | None) -> Verdict | None:
        """Store the result of a run. Returns None, or a verdict if the run does not end."""
        if isinstance(activation.answer, Verdict):
            return Park(
                f"it returned {type(activation.answer).__name__}(), which only handlers may do: "
                "return the result or nothing, and raise Park() to park the run"
            )
        if at_ms is not None:
            return await self._until_next(activation, at_ms)
        what = f"{self.name}: its result"
        try:
            result = encode(activation.answer, self.result_type, what)
        except TypeError as error:  # another attempt would not help
            return Park(str(error))
        if self._steps_to is not None and self.keep_s:
            client = await self._steps_to()
            run_id, now_ms = activation.session.id, activation.now_ms
            await keep_steps(client, self.name, run_id, self.keep_s, now_ms)
        try:
            finish = Finish(await self.large.fitted(bytes(result)), self.keep_s, activation.seen)
            await activation.session.give(finish)
        except UnseenMessages:
            return Store(0, "it has another message to receive")
        except (BadRequest, LimitExceeded) as error:
            if error.retryable:
                raise
            if error.code == "unknown_operation" or "newer server" in error.detail:
                _log.warning("%s cannot be stored yet, and the run is retried: %s", what, error)
                return Store(_UPGRADE_S, "its result could not be stored yet")
            # Another attempt would not help.
            return Park(f"{what} {_refused(len(result), self.keep_s, error)}")
        return None

    async def _unless_due(self, activation: Activation, at_ms: int) -> Verdict | None:
        """Choose the verdict for a scheduled run that must not begin now, or None for a due run."""
        if self.schedule is None:
            return Remove()  # the function no longer has a schedule
        session = activation.session
        if len(session.chunks) == 1 and self.can_undo and await activation.has_cancel():
            return Remove()  # there is nothing to undo
        now_ms = activation.now_ms
        if now_ms < at_ms:  # the worker died after planning this run, but before storing it
            return _store_until(at_ms, now_ms)
        has_begun = (
            len(session.chunks) > 1
            or activation.journal.call.restarted
            or (session.history and session.history[-1].cause not in PAUSES)
        )
        if has_begun:
            return None
        if self.schedule.is_skipped(at_ms, now_ms):
            return await self._until_next(activation, at_ms, "it missed its time")
        if self.schedule.next_ms(at_ms, now_ms) <= now_ms:  # one run makes up for all missed times
            await activation.begin_anew(self.planned(now_ms, activation.journal.left))
            activation.journal = Journal(session.chunks)
        return None

    async def _until_next(self, activation: Activation, at_ms: int, reason: str = "") -> Verdict:
        """Replace this run with the next one of the schedule."""
        schedule = self.newest.schedule  # the schedule may have changed during the run
        if schedule is None or (self.can_undo and await activation.has_cancel()):
            return Remove()
        now_ms = activation.now_ms
        next_ms = schedule.next_ms(at_ms, now_ms)
        await activation.begin_anew(self.planned(next_ms, activation.journal.left))
        return _store_until(next_ms, now_ms, reason)


async def _pause_group(session: HeldSession, verdict: Store, run: str) -> Store | None:
    """Store a run, and pause its group. If the cluster cannot do that, return another verdict."""
    try:
        await session.give(verdict)
    except BadRequest as error:
        _log.warning("%s continues later, but its group is not paused: %s", run, error)
        return Store(verdict.after, "it continues later")
    return None


def _last_failure(session: HeldSession) -> str:
    last = next((one for one in reversed(session.history) if one.cause != "shutdown"), None)
    if last is not None and last.cause == "failed" and last.reason:
        return last.reason
    return "the loss of its worker"


def _store_until(at_ms: int, now_ms: int, reason: str = "") -> Store:
    return Store(max(at_ms - now_ms, 0) / 1000, reason or "it waits for its next scheduled time")


def _text(time_s: float) -> str:
    """A time as `keep` takes it, in the largest unit that divides it."""
    for unit, unit_s in (("d", 86_400), ("h", 3600), ("m", 60)):
        if time_s and not time_s % unit_s:
            return f"{time_s / unit_s:g}{unit}"
    return f"{time_s:g}s"


def _refused(size_bytes: int, keep_s: float, error: BadRequest | LimitExceeded) -> str:
    """Explain why a result cannot be stored, and what to do."""
    bound = _RESULT_BYTES if error.code == "too_large" else None
    if isinstance(error, LimitExceeded) and error.limit in {"chunk_bytes", "session_bytes"}:
        bound = error.bound
    if bound is None:
        return f"cannot be kept for {keep_s:g} s: {error.detail}"
    return f"has {size_bytes:,} bytes, and the limit is {bound:,}: {ADVICE}"


def _in_a_row(failures: int, last: str) -> str:
    return f"{failures} failure{'s' * (failures > 1)} in a row, the last with {last}"


def _failures(session: HeldSession) -> int:
    """Count the failures in a row, including the current attempt."""
    return failures_in_a_row(session.history, session.attempts)

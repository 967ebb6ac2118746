"""An activation: one execution of a run's function on a worker.

The function runs from the top. Its operations (steps, sleeps, waits for messages) take their
results from the journal. Operations without a record are done and recorded. The activation ends
when the function returns or fails, or when all its tasks sleep or wait for messages.

The subclasses run functions with an event loop (`ritornello.functions.tasks`) and without one
(`ritornello.functions.threads`).
"""

import asyncio
import contextlib
import os
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from inspect import isawaitable
from itertools import chain
from pathlib import Path
from threading import Lock
from types import FrameType
from typing import Any, NoReturn, TypeVar

import msgspec
from msgspec.structs import replace

from ritornello.core.clock import now_s
from ritornello.errors import BadRequest, LimitExceeded, RitornelloError
from ritornello.fields import Seconds
from ritornello.functions import questions
from ritornello.functions.arguments import Arguments, Known
from ritornello.functions.asking import Asked, Branch, current, doing
from ritornello.functions.encoding import (
    NotKept,
    check_kind,
    decode,
    encode,
    read_message,
    type_of_answer,
)
from ritornello.functions.final import Raised
from ritornello.functions.interruptions import Cancelled, Later, found_in, is_cancel_in
from ritornello.functions.journal import (
    NO_VALUE,
    Call,
    Diverged,
    Entry,
    Journal,
    Record,
    Trouble,
    is_same_cluster,
)
from ritornello.functions.large import ADVICE, LARGE_BYTES, LargeValues, reference_in
from ritornello.functions.output import Emitter
from ritornello.functions.rehearsal import Rehearsal
from ritornello.functions.slow import slow_steps
from ritornello.functions.tries import ONCE, Tries
from ritornello.handlers import WorkerBase
from ritornello.held import HeldSession
from ritornello.models import SessionMessage
from ritornello.times import seconds_of
from ritornello.verdicts import Park, Remove, Store, Verdict

WAIT_S = 5.0  # timeout of a request that waits for another run; after it, `give_way` is called
_SHORT_WAIT_S = 0.5  # replaces `WAIT_S` if the worker has no thread left for the other run
_NO_ROOM_S = 10.0  # delay of a run that makes room for the runs that it waits for
_SHORT_SLEEP_S = 1.0  # during shorter sleeps, the run stays on its worker
_POLL_S = 0.1  # the same for `receive`, because a loop of longer ones would block other runs
_POLL_MAX_S = 1.0  # duration of a round in a loop of such calls, after many rounds
_SLEEP_MAX_S = 365 * 86_400.0  # longer sleeps continue in another activation
_LOOK_S = 0.01
_PACKAGE = str(Path(__file__).parents[1])
_TRACE_CHARS = 8_000
_ROOM = 10_000  # chunks that every cluster allows; `_reserve` tests if this cluster allows more
_MORE_ROOM = 1_000
# Timeout for writing a record. It is long, because a step whose record is not written is repeated.
# In practice, the worker retries until the record is written or the lease is lost.
_RECORD_S = 86_400.0

_making = Lock()

C = TypeVar("C", bound=Coroutine[Any, Any, Any])


class Activation(ABC):
    """One execution of a function, from the top."""

    # Without slots, Python needs longer for each use of an object with more than 30 attributes.
    __slots__ = (
        "_added",
        "_anew",
        "_begun_s",
        "_behind_ms",
        "_blocked",
        "_emitter",
        "_empty_polls",
        "_in_progress",
        "_is_killed",
        "_is_told",
        "_loaded",
        "_messages",
        "_named_blocked",
        "_names",
        "_patches",
        "_position",
        "_room",
        "_sleeping",
        "_unrecorded",
        "_worker",
        "_worker_name",
        "answer",
        "app",
        "awaits",
        "branches",
        "can_undo",
        "end",
        "failed_step",
        "failure",
        "final",
        "has_tasks",
        "is_cancelled",
        "is_over",
        "journal",
        "known",
        "large",
        "outer_error",
        "questions",
        "rehearsal",
        "running",
        "session",
    )

    def __init__(self, session: HeldSession, worker: WorkerBase[Any, Any]) -> None:
        self.session = session
        self._worker = worker
        self.rehearsal: Rehearsal | None = None
        self.journal: Journal
        self.final: tuple[type[Exception], ...] = ()  # errors of steps that the function can catch
        self.app: Any  # the app that defines the function
        self._emitter: Emitter | None = None  # made for the first chunk
        self.questions: set[int] = set()  # numbers of the questions whose answers it awaits
        self.large: LargeValues
        # Large results and messages by reference, or why they cannot be read. They are read early,
        # because tasks must get their results in the recorded order.
        self._loaded: dict[str, bytes | Exception] = {}
        self.can_undo = False  # whether the function gets `Cancelled` if its run is cancelled
        self.is_cancelled = False  # whether the function has ended with `Cancelled`
        self._is_told = False  # whether an operation has raised it
        self.outer_error = sys.exception()  # if the whole worker runs in an `except` block
        self._messages = session.messages
        self._behind_ms = session.given_ms - now_s() * 1000
        # The number of operations and writes in progress, and of tasks that wait for their turn to
        # receive a result. The run is stored only when this number is 0.
        self._in_progress = 0
        # Long sleeps and receives, by task and number: their end time in ms, and whether a message
        # can end them earlier.
        self._sleeping: dict[tuple[str, int], tuple[int | None, bool]] = {}
        # Results that the function already has, but that are not in the journal yet. They are
        # written before the next record.
        self._unrecorded: list[Record] = []
        # Short receives without a message since the last written record, by the message's name
        self._empty_polls: dict[str, int] = {}
        self.has_tasks = False  # whether the function has started other tasks
        self._position = 0  # position of the next record
        self._room = _ROOM
        self.known = Known()
        self._names: set[str] = set()  # names of steps
        self._patches: dict[str, bool] = {}
        self.branches: set[Branch] = set()  # tasks that have not ended
        self._blocked = 0  # number of tasks that sleep, or wait for the end of the replay
        self._named_blocked = 0  # number of tasks that wait to begin a named step
        self.running = 0  # number of operations in progress
        self._begun_s = 0.0
        self._worker_name = worker.name  # written in the first record of this activation
        self._is_killed = False  # whether a test has killed the function
        # For each waiting step, the ids of the runs that it waits for. The list is empty if one of
        # the runs is in another cluster.
        self.awaits: list[list[str]] = []
        self._added = 0  # slots added to the worker while this run waits for others
        self.is_over = False
        self.failure: Exception | None = None  # error of the first failed step
        self.failed_step = ""
        self.answer: Any = None  # the function's return value
        self.end: Exception | Store | None = None  # set if `stop` ended the activation
        self._anew: Call | None = None  # if set, the run restarts with this call

    @property
    def now_ms(self) -> int:
        """The cluster's time."""
        if self.rehearsal is not None:
            return self.rehearsal.now_ms
        return round(self._behind_ms + now_s() * 1000)

    # Methods that differ with and without an event loop

    @abstractmethod
    async def run(self, function: Callable[[], Any]) -> Any:  # noqa: ANN401 - of any function
        """Call the function. Returns None if `leave` has interrupted the function."""

    @abstractmethod
    async def finish(self) -> None:
        """Wait for steps in progress, so that the next activation does not run them in parallel."""

    @abstractmethod
    def leave(self) -> NoReturn:
        """Interrupt the function with an exception that `except Exception` does not catch."""

    @abstractmethod
    async def pause(self, seconds: float) -> None:
        """Sleep, and keep the run on this worker."""

    @abstractmethod
    async def wait_until_idle(self, seconds: float | None) -> bool:
        """Wait until nothing is in progress. Returns False after a timeout."""

    async def wait_for_turn(self, position: float) -> None:  # noqa: B027 - only tasks overtake each other
        """Wait until the function has received all results before this position in the journal."""

    async def until_cancelled(self, entry: Entry) -> None:  # noqa: B027 - only tasks can
        """In a replay, wait until the function cancels a step, as it did before."""

    async def execute(self, function: Callable[[], Any]) -> Verdict:
        """Run the function. Returns the verdict for the run, or raises the function's error."""
        failure: Exception | None = None
        self._position = self.journal.length
        self._begun_s = time.monotonic()
        while self._position >= self._room:
            self._room += _MORE_ROOM
        self.known.add(self.session.chunks[0])
        self.questions = (
            questions.asked_in(self.journal.results_of(questions.ASK)) if self._messages else set()
        )
        if self.journal.large or self._messages:
            await self._load(self.journal.large, self._messages)
        if self.journal.call.restarted and not self.journal.anew:  # restarted by an old release
            self.journal.anew = os.urandom(8).hex()
            self._unrecorded.append(Record(0, anew=self.journal.anew))
        try:
            self.answer = await self.run(function)
        except Exception as error:  # noqa: BLE001 - of any function
            failure = error
        except Cancelled:
            self.is_cancelled = True
        except BaseExceptionGroup as group:
            cancels, others = group.split(Cancelled)
            if cancels is None or not isinstance(others, Exception | None):
                raise
            self.is_cancelled, failure = True, others
        self.is_over = True
        before = self.failure
        await self.finish()
        if self._messages:
            await self.close_questions(but=self.questions)
        if self._emitter is not None:
            await self._emitter.close()
        if failure is None and self.end is None and before is None:
            failure = self.failure  # error of a step that the function did not await
        if isinstance(self.end, Exception):
            failure = self.end
        if failure is None:
            if self._anew is not None and self._is_told:  # it would be cancelled again and again
                self.is_cancelled = True
                return Remove()
            if self._anew is not None:
                try:
                    await self.begin_anew(await self.large.chunk_of(self._anew))
                except (BadRequest, LimitExceeded) as error:
                    if error.retryable:
                        raise
                    return Park(f"the run cannot restart: {error}")
            return self.end if isinstance(self.end, Store) else Remove()
        was_cancelled = is_cancel_in(self.session.messages, self.journal.taken)
        if self.can_undo and not was_cancelled and await self.has_cancel():
            return Store(0, "it was cancelled")  # undo the steps now, not after a pause
        if parked := found_in(failure, Park):
            return parked
        if later := found_in(failure, Later):
            if self.journal.call.at is not None and not self._position:
                await self._write(Record(0))  # so that the scheduled run does not count as missed
            after_s = seconds_of(later.after, "after", self.now_ms / 1000)
            pauses_group = later.group and bool(self.session.group)
            reason = "it has paused its group" if pauses_group else "it continues later"
            return Store(after_s, later.reason or reason, pause_group=pauses_group)
        raise failure

    async def begin_anew(self, call: bytes) -> None:
        """Replace the journal with a new call, and drop the messages that were received."""
        await self.close_questions()
        taken = self.journal.taken
        taken |= {one.number for one in self._messages if questions.belongs_to_question(one)}
        try:
            await self.session.change("replace", call, taken=taken)
            self._messages = tuple(one for one in self._messages if one.number not in taken)
        except BadRequest:  # an older cluster cannot drop messages, so list those received
            known = replace(msgspec.json.decode(call, type=Call), received=sorted(taken))
            await self.session.change("replace", msgspec.json.encode(known))

    # Operations of the function

    def count(self, branch: Branch) -> int:
        """Return the number of the task's next operation."""
        branch.asked += 1
        while (branch.path, branch.asked) in self.journal.claimed:
            branch.asked += 1
        if self.can_undo and branch.is_undoing():
            branch.spared.add(branch.asked)
        return branch.asked

    def ask(
        self,
        branch: Branch,
        step: str,
        args: Arguments,
        name: str | None = None,
        cluster: str | None = None,
    ) -> Asked:
        """Register a step when the function calls it.

        `cluster` is the result of `cluster_of`, for a step that uses runs.
        """
        place = None
        if name is None:
            place = self.count(branch)
        elif name in self._names:
            raise Park(f"two steps have the name {name!r}: give each step of a run its own name")
        else:
            self._names.add(name)
        return Asked(
            self,
            Record(place, branch.path, step, args.checksums, name, *args[1:], cluster=cluster),
            self.can_undo and branch.is_undoing(),
        )

    def cluster_of(self, app: Any) -> str:  # noqa: ANN401 - of either front
        """The addresses of an app's cluster, or an empty text for the cluster of this run."""
        if app is self.app or is_same_cluster(app.addresses, self.app.addresses):
            return ""
        found: str = app.addresses
        return found

    async def step(
        self, branch: Branch, asked: Asked, call: Callable[[], Any], tries: Tries = ONCE
    ) -> Any:  # noqa: ANN401 - of any function
        """Return the result of a step from the journal, or do the step and record the result."""
        record, trace = asked.record, None
        kind = type_of_answer(call)
        what = f"the result of the step {record.step}"
        entry = self._find(record)
        try:
            if entry is None:
                await self._prepare_new(branch, record)
                entry = self._adopt(record, everywhere=True)
            # A step with a name may come before recorded ones, which the function must undo too.
            may_cancel = entry is None and (record.name is None or self.journal.is_asked_for)
            if may_cancel and self.can_undo and not asked.undoes:
                await self._raise_if_cancelled(branch, record)
            if entry is None:
                if record.name is None and (times := self.journal.number(record)) > 1:
                    asked.record = record = replace(record, times=times)
                try:
                    check_kind(kind, what)
                    if self._position + 1 + self._in_progress >= self._room:
                        await self._reserve()
                except (TypeError, LimitExceeded) as error:
                    self.stop(Park(f"the step {record.step} was not done: {error}"))
                with self._doing(branch, record.step or ""):
                    record, trace = await self._do(asked, call, tries, kind, what)
                    record, position = await self._record(record)
                if self._is_killed:
                    await self._die(branch)
            else:
                record, position = entry.record, entry.position
                if isinstance(record.cancelled, int):
                    await self.until_cancelled(entry)
            if self.has_tasks:
                await self.wait_for_turn(position)
        except asyncio.CancelledError:
            if self.is_own_cancel and record.cancelled is None:
                # Record the time since the function began, not since the step began: a timeout that
                # cancels this step may have started before it.
                took = round(1000 * (time.monotonic() - self._begun_s))
                # The cancelled step may have taken effect. Its record contains `times`, so that no
                # later step gets the same idempotency key.
                self._unrecorded.append(replace(asked.record, times=record.times, cancelled=took))
            raise
        if record.cancelled == "run":
            self._tell_cancelled()
        if record.large:
            record = replace(record, value=msgspec.Raw(self._large_value(record.large)))
        if record.lost:
            # The value did not fit the step's annotation. If the annotation was changed after that,
            # perhaps the value can be decoded now.
            if record.value and record.kind != str(kind):
                with suppress(TypeError):
                    return decode(record.value, kind, what)
            why = f"was done, but its result could not be stored: {record.lost}"
            self.stop(Park(f"the step {record.step} {why}"))
        if record.error is not None:
            raise self._error(record.step or "", record.error).with_traceback(trace)
        self.known.add(record.value)
        return decode(record.value, kind, what)

    async def _do(
        self,
        asked: Asked,
        call: Callable[[], Any],
        tries: Tries,
        kind: Any,  # noqa: ANN401
        what: str,
    ) -> tuple[Record, Any]:
        """Do a step. Returns the step's record, and the traceback of an error."""
        if self._unrecorded and not self._is_apart(asked.record):
            await self._write()
        if self.has_tasks:
            await self.wait_for_earlier_results()
        name = asked.record.name or asked.record.step or ""
        value = NO_VALUE
        raised = trace = None
        found, lost = None, ""

        async def once() -> Any:  # noqa: ANN401 - of any function
            begun_s = time.monotonic()
            found = call()
            self.called(name, time.monotonic() - begun_s)
            return await found if isawaitable(found) else found

        branch_token, step_token = current.set(None), doing.set(asked)
        slow_steps.begin(asked)
        begun_s = time.monotonic()
        try:
            found = await tries.call(once, name, self.final, self._pause_between)
        except (Park, Later):
            raise
        except self.final as error:
            raised, trace = Raised.of(error), error.__traceback__
        finally:
            slow_steps.end(asked)
            doing.reset(step_token)
            current.reset(branch_token)
        took_s = time.monotonic() - begun_s
        if raised is None:
            try:
                value = encode(found, kind, what)
            except NotKept as error:
                value, lost = error.written or value, str(error)
        large = ""
        if len(value) > LARGE_BYTES and (large := await self.large.put(bytes(value)) or ""):
            self._loaded[large], value = bytes(value), NO_VALUE
        record = asked.record
        return Record(
            record.n,
            record.task,
            record.step,
            record.args,
            record.name,
            record.data,
            record.exact,
            record.times,
            cluster=record.cluster,
            value=value,
            large=large,
            error=raised,
            lost=lost,
            kind=str(kind) if lost else "",
            took=round(1000 * took_s),
        ), trace

    async def _pause_between(self, seconds: float) -> None:
        """Pause between two attempts of a step. In a test, time passes only between runs."""
        if self.rehearsal is None:
            await self.pause(seconds)

    async def _reserve(self) -> None:
        """Make sure that there is room for one more record. Raises `LimitExceeded`."""
        while self._position + 1 + self._in_progress >= self._room:
            if self._in_progress:  # let operations in progress write their records first
                await self.pause(_LOOK_S)
            else:
                await self._write(Record(0))
                self._room += _MORE_ROOM

    async def _record(self, record: Record) -> tuple[Record, int]:
        """Record that a step is done, with its result, or why the result cannot be stored."""
        try:
            try:
                return record, await self._write(record)
            except (BadRequest, LimitExceeded) as error:  # the result is too large
                if error.retryable:
                    raise
                why = f"{error}; {ADVICE}" if len(record.value) > LARGE_BYTES else str(error)
                record = replace(record, value=NO_VALUE, error=None, lost=why)
                return record, await self._write(record)
        except LimitExceeded as error:
            self.stop(Park(f"the step {record.step} was done, but cannot be recorded: {error}"))

    def _error(self, step: str, raised: Raised) -> Exception:
        """Recreate the error of a step from its record."""
        try:
            return raised.error(self.final)
        except LookupError:
            kind = raised.types[0]
            self.stop(Park(f"the step {step} raised {kind}, which `final` no longer includes"))

    def patched(self, name: str) -> bool:
        """Whether the run uses the new code of a patch: see `App.patched`."""
        if name not in self._patches:
            is_new = name not in self.journal.patches and self.journal.is_asked_for
            if is_new and not self.is_replaying:
                self._unrecorded.append(Record(patch=name))
                self.journal.patches.add(name)
            self._patches[name] = name in self.journal.patches
        return self._patches[name]

    def emit(self, chunk: tuple[Any, int], *, is_in_step: bool) -> None:
        """Send a chunk of live output, unless an earlier activation has sent it."""
        if is_in_step or (self.journal.is_asked_for and not self.is_replaying):
            with _making:  # steps may emit from threads of their own
                emitter = self._emitter = self._emitter or Emitter(self.session)
            emitter.emit(chunk)

    async def sleep(self, branch: Branch, n: int, how_long: Seconds) -> None:
        """Sleep. After a long sleep, the function runs again from the top."""
        until_ms = round(self.now_ms + 1000 * seconds_of(how_long, "time", self.now_ms / 1000))
        record = Record(n, branch.path, sleep=until_ms)
        entry = self._find(record)
        may_cancel = self.can_undo and n not in branch.spared
        if entry is None:
            await self._prepare_new(branch, record)
            if may_cancel:
                await self._raise_if_cancelled(branch, record)
            with self._doing(branch, "sleep"):
                await self._write(record)
            if self._is_killed:
                await self._die(branch)
        elif entry.is_over:
            await self.wait_for_turn(entry.position)
            if entry.record.cancelled:
                self._tell_cancelled()
            return
        else:
            record = entry.record
        until_ms = record.sleep or 0
        left_s = (until_ms - self.now_ms) / 1000
        if left_s > (_SHORT_SLEEP_S if self.rehearsal is None else 0):
            if may_cancel and await self.has_cancel():
                await self._prepare_new(branch, record)
                await self._raise_if_cancelled(branch, record)
            await self._suspend(branch, n, until_ms, is_waiting=may_cancel)
        elif left_s > 0:
            with self._doing(branch, "sleep"):
                await self.pause(left_s)
        if self.has_tasks:  # to record the order in which sleeps and steps ended
            await self._answer(record)

    async def receive(self, branch: Branch, n: int, name: str, timeout: Seconds | None) -> Any:  # noqa: ANN401
        """Wait for the next message with this name, and return its data. None after the timeout."""
        wait_s = None if timeout is None else seconds_of(timeout, "timeout", self.now_ms / 1000)
        asked = Record(n, branch.path, receive=name)
        entry = self._find(asked)
        if entry is not None and entry.is_over:
            message = entry.record.message
            with self._receiving(asked, message):
                await self.wait_for_turn(entry.position)
            if entry.record.cancelled:
                self._tell_cancelled()
            return self._data(message) if isinstance(message, int) else None
        await self._prepare_new(branch, asked)
        if self.can_undo and n not in branch.spared:
            await self._raise_if_cancelled(branch, asked)
        number = await self._take(branch, n, name)
        if number is not None:
            return self._data(number)
        if entry is None:
            if wait_s is not None and wait_s <= (_POLL_S if self.rehearsal is None else 0):
                number = await self._poll(branch, n, name, wait_s)
                if number is not None:
                    return self._data(number)
                await self._answer(Record(n, branch.path, receive=name, message=None))
                return None
            until_ms = None if wait_s is None else round(self.now_ms + 1000 * wait_s)
            record = Record(n, branch.path, wait=name, until=until_ms)
            with self._doing(branch, "receive"):
                await self._write(record)
            if self._is_killed:
                await self._die(branch)
        else:
            record = entry.record
        if record.until is None or record.until > self.now_ms:
            await self._suspend(branch, n, record.until, is_waiting=True)
        if record.until is None or record.until >= self.session.given_ms:
            with self._doing(branch, "receive"):  # new messages may have arrived
                await self.read_messages()
            number = await self._take(branch, n, name)
            if number is not None:
                return self._data(number)
        # The timeout is written together with the next record. If the function returns before that,
        # and a message has arrived meanwhile, the function runs again, and this call receives the
        # message: see `seen`.
        await self._answer(Record(n, branch.path, receive=name, message=None))
        return None

    async def read_messages(self) -> Sequence[SessionMessage]:
        """Read all messages that the run has now."""
        found = await self.session.read_messages()
        await self._load((), found)
        if len(found) >= len(self._messages):  # another task may have read them later
            self._messages = found
        return self._messages

    async def _load(self, references: Iterable[str], messages: Iterable[SessionMessage]) -> None:
        """Read large values. An error counts only if the function needs the value."""
        for one in (*references, *(reference_in(message.data) for message in messages)):
            if one is not None and one not in self._loaded:
                try:
                    self._loaded[one] = await self.large.get(one)
                except Exception as error:  # noqa: BLE001 - of any store
                    self._loaded[one] = error

    def _large_value(self, reference: str) -> bytes:
        found = self._loaded[reference]
        if isinstance(found, Exception):
            self.stop(found)
        return found

    async def close_questions(self, but: Collection[int] = ()) -> None:
        """Stop asking people questions whose answers the function would not get."""
        for number in questions.open_questions(self._messages):
            if number not in but:
                await questions.close(self, number)

    async def has_cancel(self) -> bool:
        """Whether a message asks to cancel the run."""
        held = self.session.core_held
        if held.has_mail or not self._worker.hears_messages:
            held.has_mail = False
            self.enter()
            try:
                await self.read_messages()
            except BaseException:
                held.has_mail = True
                raise
            finally:
                self.exit()
        return is_cancel_in(self._messages, self.journal.taken)

    async def _raise_if_cancelled(self, branch: Branch, asked: Record) -> None:
        """Raise `Cancelled` instead of an operation if the run was cancelled, and record that."""
        if await self.has_cancel():
            await self.wait_until_idle(None)  # the function must know of all steps to undo them
            self._check(branch)
            await self._answer(replace(asked, cancelled="run", worker=""))
            self._tell_cancelled()

    def _tell_cancelled(self) -> NoReturn:
        self._is_told = True
        raise Cancelled

    async def _poll(self, branch: Branch, n: int, name: str, wait_s: float) -> int | None:
        """Look for a message for a short time, while the run stays on its worker.

        Returns the message's number. In a loop that finds nothing, each round takes longer, up to a
        second. Otherwise, the loop would overload the cluster.
        """
        rounds = self._empty_polls.get(name, 0)
        if rounds and rounds == max(self._empty_polls.values()):  # this call begins a new round
            if self._worker.is_stopping and not self._in_progress:
                self.stop(Store(0, "its worker is stopping", "shutdown"))
            wait_s = max(wait_s, min(_LOOK_S * 2 ** min(rounds, 10), _POLL_MAX_S))
        end_ms, pause_s = self.now_ms + wait_s * 1000, _LOOK_S
        while True:
            with self._doing(branch, "receive"):
                await self.read_messages()
            number = await self._take(branch, n, name)
            left_s = (end_ms - self.now_ms) / 1000
            if number is not None:
                return number
            if left_s <= 0:
                self._empty_polls[name] = self._empty_polls.get(name, 0) + 1
                return None
            with self._doing(branch, "receive"):
                await self.pause(min(pause_s, left_s))
            pause_s *= 2

    async def _answer(self, record: Record) -> None:
        """Let the function continue with a result, which is written later, with the next record."""
        position = self._position + len(self._unrecorded)
        self._unrecorded.append(record)
        try:
            await self.wait_for_writes()
            await self.wait_for_turn(position)
        except asyncio.CancelledError:  # cancelled before the function got the result
            if record in self._unrecorded:
                self._unrecorded.remove(record)
            raise

    async def _take(self, branch: Branch, n: int, name: str) -> int | None:
        """Receive a message of this name that has already arrived. Returns its number."""
        for one in self._messages:
            if one.name == name and one.number not in self.journal.taken:
                record = Record(n, branch.path, receive=name, message=one.number)
                with self._receiving(record, one.number):
                    with self._doing(branch, "receive"):
                        self.journal.taken.add(one.number)
                        position = await self._write(record)
                    if self._is_killed:
                        await self._die(branch)
                    await self.wait_for_turn(position)
                return one.number
        return None

    @contextmanager
    def _receiving(self, asked: Record, message: object) -> Iterator[None]:
        """Put a message back if the function cancels `receive` before `receive` returns it."""
        try:
            yield
        except asyncio.CancelledError:
            is_new = (asked.task, asked.n) not in self.journal.returned
            if isinstance(message, int) and is_new and self.is_own_cancel:
                record = Record(0, asked.task, of=asked.n, message=message)
                self.journal.return_message(record)
                self._unrecorded.append(record)
            raise

    @abstractmethod
    def report_slow(self, step: Record) -> None:
        """Start `record_slow`. Called by the thread that watches slow steps."""

    async def record_slow(self, step: Record) -> None:
        """Record that a slow step is in progress, so that `Run.status` shows it."""
        if not self.is_over and self.end is None:
            with suppress(RitornelloError):
                note = Record(0, step.task, begun=step.step or "")
                await self.append([self._stamped(note)], 0)

    async def record_failure(self, error: str, trace: str) -> None:
        """Record the traceback of a failure, unless the last failure was the same."""
        trouble = Trouble(error, trace[-_TRACE_CHARS:], self.failed_step)
        if trouble != self.journal.trouble and self._position < _ROOM:
            with suppress(RitornelloError, TypeError):
                await self.append([self._stamped(Record(0, trouble=trouble))], 0)

    def restart(self, branch: Branch, call: Call) -> NoReturn:
        """Restart the run with another call."""
        self._check(branch)
        journal = self.journal
        call = replace(
            call,
            at=journal.call.at,
            received=journal.left,
            restarted=True,
            anew=os.urandom(8).hex(),
        )
        self._anew = call
        self.stop(Store(0, "it restarts"))

    def _data(self, number: int) -> Any:  # noqa: ANN401 - any JSON
        (found,) = (one for one in self._messages if one.number == number)
        reference = reference_in(found.data)
        data = found.data if reference is None else self._large_value(reference)
        self.known.add(data)
        return read_message(data)

    @property
    def seen(self) -> int | None:
        """How many messages the run has seen. None unless a timeout of `receive` is unrecorded.

        After such a timeout, the run must not end if another message has arrived meanwhile.
        """
        has_waited = any(one.receive is not None for one in self._unrecorded)
        return self.session.next_message if has_waited else None

    async def _write(self, *records: Record) -> int:
        """Write the unrecorded results and these records. Returns the last position.

        All records get their positions before the first write, so that no record of another task
        comes between them.
        """
        self._empty_polls.clear()
        first = 0
        if self._unrecorded and not (records and self._is_apart(records[-1])):
            first = len(self._unrecorded)
            records = (*self._unrecorded, *records)
            self._unrecorded.clear()
        chunks = [self._stamped(one) for one in records]
        position = self._position - 1
        await self.append(chunks, first)
        if self.rehearsal is not None:
            for one in records:
                self._is_killed = self.rehearsal.kills(one) or self._is_killed
        return position

    def _is_apart(self, record: Record) -> bool:
        """Whether this is a named step that runs before the replay has ended.

        The replay may still find that the code has changed. So the unrecorded results must not be
        written with this step.
        """
        return record.name is not None and record.step is not None and self.journal.unasked > 0

    def _stamped(self, record: Record) -> bytes:
        """Encode a record with its time and worker, and give it the next position."""
        worker, self._worker_name = self._worker_name, ""
        self._position += 1
        return msgspec.json.encode(replace(record, at=self.now_ms, worker=worker))

    async def append(self, records: list[bytes], first: int) -> None:  # noqa: ARG002 - for tasks
        """Append records.

        The first `first` of them contain results that the function already has.
        """
        for one in records:
            await self.session.change("append", one, _RECORD_S, is_kept=True)

    async def wait_for_writes(self) -> None:  # noqa: B027 - only tasks write at the same time
        """Wait until all records are written."""

    async def wait_for_earlier_results(self) -> None:  # noqa: B027 - only tasks write at the same time
        """Wait until the results that the function already has are written."""

    async def _suspend(
        self, branch: Branch, n: int, until_ms: int | None, *, is_waiting: bool
    ) -> None:
        """Store the run once its other tasks are idle. Return only if `until_ms` comes first."""
        self._sleeping[branch.path, n] = until_ms, is_waiting
        self._blocked += 1
        try:
            left_s = None if until_ms is None else (until_ms - self.now_ms) / 1000
            if await self.wait_until_idle(left_s):
                if self.failure is not None:  # repeat the failed step soon, not after the sleep
                    self.stop(self.failure)
                if any(isinstance(one.message, int) for one in self._unrecorded):
                    await self._write()  # another task may wait for the message that was put back
                    self.stop(Store(0, "it has another message to receive"))
                times_ms = [one for one, _ in self._sleeping.values() if one is not None]
                after_s = None
                if times_ms:
                    after_s = min(max(min(times_ms) - self.now_ms, 0) / 1000, _SLEEP_MAX_S)
                waits = any(one for _, one in self._sleeping.values())
                seen = self.session.next_message if waits else None
                self.stop(Store(after_s, "it sleeps", seen=seen))
        finally:
            self._blocked -= 1
            del self._sleeping[branch.path, n]

    def _find(self, asked: Record) -> Entry | None:
        """Find the record of an operation."""
        if self.has_tasks:
            self.note_activity()
        try:
            entry = self.journal.find(asked)
        except Diverged as error:
            self._refuse(error)
        return entry or self._adopt(asked)

    def _adopt(self, asked: Record, *, everywhere: bool = False) -> Entry | None:
        """Find the record of a step that was recorded before it had a name."""
        if asked.name is None:
            return None
        try:
            entry = self.journal.adopt(asked, everywhere=everywhere)
        except Diverged as error:
            self._refuse(error)
        if entry is not None:
            record = entry.record
            if self.journal.owners.get(asked.name) != (record.task, record.n):
                self._unrecorded.append(Record(0, record.task, name=asked.name, of=record.n))
        return entry

    def _refuse(self, error: Diverged) -> NoReturn:
        """Fail the run, and add the user's line of code to the error."""
        frame: FrameType | None = sys._getframe()  # noqa: SLF001 - as `traceback` does
        while frame is not None and _is_ours(frame.f_code.co_filename):
            frame = frame.f_back
        if frame is not None:
            error.add_note(f"in {frame.f_code.co_filename}, line {frame.f_lineno}")
        self.stop(error.with_traceback(None))

    @property
    def is_replaying(self) -> bool:
        """Whether tasks still wait for recorded results."""
        return False

    async def wait_for_replay(self, *, has_name: bool) -> None:  # noqa: B027 - only tasks overtake others
        """Wait until all recorded operations were called, or no task can make a call."""

    def has_free_task(self, *, has_name: bool) -> bool:
        """Whether any task can make a call, that is, neither sleeps nor waits for the replay.

        `has_name` says whether the caller wants to begin a named step. Named steps begin before
        other operations. So for an operation without a name, a task that waits to begin a named
        step counts as free.
        """
        parents = {one.parent for one in self.branches}
        return len(self.branches - parents) > self._blocked + self._named_blocked * has_name

    async def _prepare_new(self, branch: Branch, asked: Record) -> None:
        """Wait for the end of the replay before a new operation, and check that it may begin.

        If the function has skipped a recorded operation, its code has changed. Then the new
        operation may have been done already, under another number. Steps with a name have no
        numbers, so this check is not needed for them.
        """
        if self.has_tasks and (self.journal.unasked or self.is_replaying):
            has_name = asked.name is not None
            self._blocked += not has_name
            self._named_blocked += has_name
            try:
                await self.wait_for_replay(has_name=has_name)
            finally:
                self._blocked -= not has_name
                self._named_blocked -= has_name
        self._check(branch)
        if asked.name is None:
            try:
                self.journal.check(asked)
            except Diverged as error:
                self._refuse(error)

    @property
    def is_own_cancel(self) -> bool:
        """Whether the current step is cancelled by the function, not by the worker."""
        return not self.is_over and self.end is None and self.failure is None

    def _check(self, branch: Branch) -> None:
        """Leave the function if it must not begin a new operation."""
        if self.is_over or self.end is not None:
            self.leave()
        if branch.failure is not None:
            self.stop(_noted(*branch.failure))

    def enter(self) -> None:
        """Keep the run from being stored until `exit`."""
        if not self._in_progress:
            self.busy()
        self._in_progress += 1

    def exit(self) -> None:
        self._in_progress -= 1
        if not self._in_progress:
            self.idle()

    def _doing(self, branch: Branch, name: str) -> "_Doing":
        """Count a new operation as in progress during a `with` block."""
        self._check(branch)
        return _Doing(branch, name)

    async def _die(self, branch: Branch) -> None:
        """Kill the function for a test. The run is due again at once."""
        self._sleeping[branch.path, 0] = self.now_ms, False
        # First wait, so that each repetition of the test kills the function at the same places.
        await self.wait_until_idle(None)
        self.stop(Store(0, "killed by its test"))

    @contextmanager
    def awaiting(self, runs: list[str]) -> Iterator[None]:
        """Let the worker take one more run while this one waits for `runs`."""
        if not self.awaits:
            self._added = 1
            try:
                self._worker.add_slots(1)
            except RuntimeError:  # there is no thread left: see `give_way`
                self._added = 0
        self.awaits.append(runs)
        try:
            yield
        finally:
            self.awaits.remove(runs)
            if not self.awaits:
                self._worker.add_slots(-self._added)

    async def give_way(self, *, is_blocked: bool) -> None:
        """Store this run if the runs that it waits for may need its place on the worker.

        `is_blocked` means that those runs are due, but no worker takes them, perhaps because this
        run counts towards the same limits.
        """
        step = doing.get()
        may_cancel = self.can_undo and step is not None and not step.undoes
        is_cancelled = may_cancel and await self.has_cancel()
        if len(self.awaits) < self._in_progress:
            return
        if is_cancelled:  # in the next activation, this step raises `Cancelled`
            self.stop(Store(0, "it was cancelled"))
        if self._worker.is_stopping:
            self.stop(Store(0, "its worker is stopping", "shutdown"))
        if is_blocked or not self._added:
            self.stop(Store(_NO_ROOM_S, "it makes room for the runs that it waits for", "shutdown"))

    @property
    def wait_s(self) -> float:
        """Timeout of each request that waits for other runs. Call `give_way` after this time."""
        return WAIT_S if self._added else _SHORT_WAIT_S

    @property
    def only_awaits(self) -> list[str]:
        """The ids of the runs that this run waits for.

        The list is empty if anything else is in progress, or if one of the runs is in another
        cluster.
        """
        awaits = self.awaits.copy()
        if len(awaits) != self._in_progress or not all(awaits):
            return []
        return [*chain.from_iterable(awaits)]

    def stop(self, end: Exception | Store) -> NoReturn:
        """End the activation before its function returns."""
        if not self.is_over:
            self.end = self.end or end
        self.leave()

    def called(self, step: str, seconds: float) -> None:  # noqa: B027 - for event loops
        """Called when a step's function has returned, even if it returned a coroutine."""

    def awaitable(self, call: C, name: str) -> C:  # noqa: ARG002 - for event loops
        """Remember a coroutine, to detect a missing `await`."""
        return call

    def note_activity(self, *_: object) -> None:  # noqa: B027 - for event loops
        """Called when the function has made a call, or one of its tasks has ended."""

    def busy(self) -> None:  # noqa: B027 - for event loops
        """Called when the first operation begins."""

    def idle(self) -> None:  # noqa: B027 - for event loops
        """Called when nothing is in progress any longer."""


def _is_ours(file: str) -> bool:
    return file.startswith(_PACKAGE) or file == contextlib.__file__


class _Doing:
    """An operation in progress. If the operation fails, so does its task."""

    __slots__ = ("_branch", "_name")

    def __init__(self, branch: Branch, name: str) -> None:
        self._branch = branch
        self._name = name

    def __enter__(self) -> None:
        self._branch.activation.enter()
        self._branch.activation.running += 1

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        activation = self._branch.activation
        is_cancelled = isinstance(error, asyncio.CancelledError) and activation.is_own_cancel
        if error is not None and not is_cancelled:
            self._branch.has_failed(self._name, error)
        activation.running -= 1
        activation.exit()


def _noted(step: str, failure: BaseException) -> Exception:
    """Return the error for a function that tries to continue after a failed step."""
    why = (
        f"the step {step} failed, so the run cannot continue after it: the next attempt repeats "
        "the step. To catch this error and continue, write @app.function(final="
        f"{type(failure).__name__})"
    )
    if isinstance(failure, Exception):
        if why not in getattr(failure, "__notes__", ()):
            failure.add_note(why)
        return failure
    error = RuntimeError(why)
    error.__cause__ = failure
    return error

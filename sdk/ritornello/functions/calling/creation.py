"""Starts jobs. In a function, that is a step, and the jobs are children of the function's run."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, Literal, NamedTuple, TypeVar, cast

from msgspec.structs import replace

from ritornello import fields as build
from ritornello.common.times import seconds_of
from ritornello.errors import (
    BadRequest,
    Forbidden,
    KeyConflict,
    LimitExceeded,
    Outcome,
    RitornelloError,
    SessionNotFound,
    TxnAborted,
    _with_unknown_outcome,
)
from ritornello.fields import Fields, Seconds, Target
from ritornello.functions.backend.access import Access
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.backend.other_runs import read_all
from ritornello.functions.calling.headroom import create_with_headroom, holder_for
from ritornello.functions.calling.job import JobBase, step_for
from ritornello.functions.calling.parents import calling_run, with_parent
from ritornello.functions.calling.repeats import (
    StartConflict,
    check_repeat,
    input_checksum,
    key_conflict,
)
from ritornello.functions.calling.stray_starts import check_start
from ritornello.functions.core.ending import last_end
from ritornello.functions.core.interruptions import Later
from ritornello.functions.definition import Definition, time_text
from ritornello.functions.execution.clean_ups import works_for_clean_up
from ritornello.functions.execution.context import Task, Work, current, current_step
from ritornello.functions.execution.leaks import (
    hand_back_before,
    refuse_plain_caller,
    refuse_plain_receiver,
)
from ritornello.functions.execution.operations import do
from ritornello.functions.execution.own_thread import refuse_elsewhere
from ritornello.functions.hooks import carried_by
from ritornello.functions.job_definition import JobDefinition
from ritornello.limits import pages_of
from ritornello.models import Created, Trace
from ritornello.runs.groups import setting_for_groups
from ritornello.runs.records import SCHEDULE, WAITS_FOR_KEY, Call
from ritornello.sessions.calls import created_of
from ritornello.sessions.client import Client, Txn
from ritornello.sessions.rest_calls import LIMITS, Limits
from ritornello.transport.frames import Message
from ritornello.transport.requests import Request

# By default, a transaction has up to 128 operations. One of them links the runs to their parent.
_PAGE_RUNS = 127
_PAGE_BYTES = 1 << 20
_PAGES_IN_FLIGHT = 16
# No useful limit is lower, so a chunk or key up to this size is not worth a request for the limits.
_SMALL_CHUNK_BYTES = 4096
_SMALL_KEY_BYTES = 64
_READS_IN_FLIGHT = 4_096
_LISTED_MAX = 20_000  # more ids are recorded as ranges
# The pause between two tries of a start whose key a cancelled run has
_KEY_PAUSE_MIN_S = 0.25
_KEY_PAUSE_MAX_S = 60.0

R = TypeVar("R", bound=JobBase)


class First(NamedTuple):
    """What a new job begins with."""

    key: str | None
    call: Call | bytes  # for a handler, its payload
    group: str | None


Page = list[tuple[First, bytes]]  # each job has its first chunk


class _SentPage(NamedTuple):
    page: Page
    groups: set[str]
    is_linked: bool
    request: Request
    answer: Future[Message | RitornelloError]


def check_key(definition: JobDefinition, key: str | None) -> None:
    if key == SCHEDULE and isinstance(definition, Definition) and definition.schedule is not None:
        raise ValueError(f"the key {SCHEDULE!r} is reserved for the schedule of {definition.name}")
    if key is not None:
        build.key_of(key)


def check_group(definition: JobDefinition, group: str | None) -> None:
    setting = "" if group else setting_for_groups(definition.defaults.get)
    if setting:
        raise ValueError(
            f"{definition.name} has {setting}, so start its {definition.noun}s with group=..."
        )
    if group is not None:
        build.group_of(group)


def delay_of(definition: Definition, after: Seconds) -> float:
    """Convert `after` to seconds. Refuses a time after the function's deadline."""
    after_s = seconds_of(after, "after", definition.now_ms / 1000)
    if definition.deadline_s is not None and after_s >= definition.deadline_s:
        raise ValueError(
            f"after is {after}, but {definition.name} must end within "
            f"{time_text(definition.deadline_s)} of its `start`"
        )
    return after_s


@dataclass(eq=False)
class Start:
    """One call of `start`, `start_many`, `new` or `new_many`."""

    _access: Access
    _definition: JobDefinition
    _after_s: float
    _priority: int | None
    _on_conflict: StartConflict | Literal["reject"]
    is_one: bool
    trace: Trace | None = None
    idempotency_key: str | None = None  # only for one job without a parent
    timeout: Seconds | None = None  # it applies to each request
    _parent: str = ""  # the id of the run that the new jobs are linked to
    _link_follows: bool = False  # a payload has no `follows`, so a job's link has it instead
    _job_parent: str = ""  # nor has it a `parent`, so the request `new` names that run

    @property
    def _function(self) -> Definition | None:
        """The definition, unless it is that of a handler. Only functions have seals."""
        return self._definition if isinstance(self._definition, Definition) else None

    async def runs(
        self,
        firsts: list[First],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        make: Callable[..., R],
    ) -> list[R]:
        """Start the jobs. A function recognises the step by `args` and `kwargs`."""
        self._check(firsts)
        task = current.get()
        if task is None:
            return await self._without_parent(firsts, make)
        function = self._function
        if function is not None:
            refuse_plain_caller(function)

        def keys_of(step_key: str) -> tuple[JobDefinition, list[str]]:
            keys = (
                [step_key]
                if self.is_one
                else (f"{step_key}-{index}" for index in range(len(firsts)))
            )
            return self._definition, [
                first.key or key for first, key in zip(firsts, keys, strict=True)
            ]

        async def start() -> Any:  # noqa: ANN401 - an id, or a list of them
            work: Work = step.work
            if function is not None:
                await hand_back_before(function)

            # An erasure takes a result's generated key for the id of a parent in its own cluster.
            is_remote_job = function is None and step.record.cluster
            step_key = f"remote-{work.key}" if is_remote_job else work.key
            try:
                outcomes = await self._create_children(task, firsts, keys_of(step_key)[1])
            except KeyConflict as error:
                if error.phase != "cancelled":
                    raise
                raise Later(_key_pause_s(task.activation.run_backend), WAITS_FOR_KEY) from None

            # With a generated key, only an earlier attempt can have created the run.
            pairs = [*zip(firsts, outcomes, strict=True)]
            existed = [job.id for first, job in pairs if first.key and not job.created]
            work.record = replace(work.record, existed=tuple(_pack_ids(existed)))

            started = task.activation.children.started
            repeats = [
                (job.id, first)
                for first, job in pairs
                if first.key and (not job.created or make(job.id, first.key) in started)
            ]
            with _partly_applied(if_any=any(job.created for job in outcomes) and not self.is_one):
                equal_ids = await self._compare(repeats)
                gone = {id for id, _ in repeats} - equal_ids
                if self._on_conflict == "compare" and gone:
                    raise _just_ended(min(gone))  # the step's next attempt gets the key
            return outcomes[0].id if self.is_one else _pack_ids([job.id for job in outcomes])

        name = ("new" if function is None else "start") + ("" if self.is_one else "_many")
        step = step_for(task, self._access, f"{self._definition.name}.{name}", start, args, kwargs)
        step.work.starts = keys_of
        step.is_repeatable = True

        self._parent = "" if step.record.cluster else task.activation.run_backend.view.id

        # A run that a cleanup starts must outlive the cancellation of its parent.
        is_clean_up = task.is_undoing() or works_for_clean_up()
        outlives = self._parent if is_clean_up else task.activation.journal.call.outlives
        follows = task.activation.definition.cancels_children and not is_clean_up
        if function is None:
            self._link_follows = follows
            self._job_parent = self._parent
        family = {"parent": self._parent, "outlives": outlives, "follows": follows}
        if self._parent:
            firsts = _with_calls(firsts, partial(replace, **family))
        try:
            value = await do(step)
        finally:
            event = step.event
            step = None  # type: ignore[assignment] # breaks a reference cycle

        existed = {*_unpack_ids(event.existed if event else ())}
        ids = [value] if self.is_one else _unpack_ids(value)
        runs = [
            make(id, first.key, created=id not in existed)
            for first, id in zip(firsts, ids, strict=True)
        ]
        self._adopt(task, runs, is_clean_up=is_clean_up)
        return runs

    def _check(self, firsts: list[First]) -> None:
        for position, first in enumerate(firsts):
            try:
                check_key(self._definition, first.key)
                check_group(self._definition, first.group)
            except (TypeError, ValueError) as error:
                if not self.is_one:
                    error.add_note(f"It is at position {position}. Nothing was started")
                raise

    async def _create_children(
        self, task: Task, firsts: list[First], keys: list[str]
    ) -> list[Created]:
        """Like `_create`, but takes over the children that an interrupted attempt has started."""
        unrecorded = task.activation.children.unrecorded
        chosen_keys = dict.fromkeys(first.key for first in firsts if first.key)
        found = await unrecorded.find(self._definition, chosen_keys) if self._parent else {}
        pairs = zip(firsts, keys, strict=True)
        missing = [first._replace(key=key) for first, key in pairs if key not in found]
        new = iter(await self._create(missing))
        return [
            Created(id=found[key], epoch=0, revision=0, created=True) if key in found else next(new)
            for key in keys
        ]

    async def enqueue(self, first: First) -> Created:
        """Create one job or run, outside of a function. This is the producers' hot path."""
        if first.key is None:
            refuse_elsewhere()
        else:
            check_key(self._definition, first.key)
        check_group(self._definition, first.group)
        check_start(self._access.backend, self._definition)
        if isinstance(first.call, bytes):
            chunk = first.call
            if current_step.get() is not None:
                self._job_parent = calling_run(self._access)
        else:
            first = First(first.key, with_parent(first.call, self._access), first.group)
            ((_, chunk),) = await self._chunks_of([first])

        job = await self._create_one(self._access.client, first, chunk)
        return job if job.created else (await self._confirm([first], [job], set()))[0]

    async def _without_parent(self, firsts: list[First], make: Callable[..., R]) -> list[R]:
        if any(first.key is None for first in firsts):  # a replay finds only runs with a key
            refuse_elsewhere()
        check_start(self._access.backend, self._definition)
        if self._function is None:
            self._job_parent = calling_run(self._access)
        else:
            firsts = _with_calls(firsts, partial(with_parent, access=self._access))

        repeated: set[str] = set()
        if len(firsts) > 1:  # find conflicts before any job starts
            theme = self._definition.theme
            keyed = [((theme, first.key), first) for first in firsts if first.key]
            repeated = await self._compare(keyed)

        jobs = await self._create(firsts)
        with _partly_applied(if_any=any(job.created for job in jobs)):
            jobs = await self._confirm(firsts, jobs, repeated)
        return [
            make(job.id, first.key, created=job.created, revision=job.revision)
            for first, job in zip(firsts, jobs, strict=True)
        ]

    async def _confirm(
        self, firsts: list[First], jobs: list[Created], repeated: set[str]
    ) -> list[Created]:
        """Compare the jobs that existed already, except those whose ids are in `repeated`.

        A job that is gone cannot be compared. But it has freed its key, so start it again.
        """
        if self._on_conflict != "compare":
            return jobs
        unknown = [at for at, job in enumerate(jobs) if not job.created and job.id not in repeated]
        while unknown:
            equal_ids = await self._compare([(jobs[at].id, firsts[at]) for at in unknown])
            gone = [at for at in unknown if jobs[at].id not in equal_ids]
            if gone and self.idempotency_key is not None:  # a repeat would get the same response
                raise _just_ended(jobs[0].id)

            for at, job in zip(gone, await self._create([firsts[at] for at in gone]), strict=True):
                jobs[at] = job
            unknown = [at for at in gone if not jobs[at].created]
        return jobs

    async def _compare(self, starts: Sequence[tuple[Target, First]]) -> set[str]:
        """Raise `KeyConflict` unless each start repeats its job, if any. Returns the jobs' ids."""
        if self._on_conflict != "compare":
            return set()

        client = self._access.client
        secrets = self._access.backend.secrets
        ids: set[str] = set()
        for start in range(0, len(starts), _READS_IN_FLIGHT):
            page = starts[start : start + _READS_IN_FLIGHT]
            views = await read_all([(client, target) for target, _ in page])
            for view, (_, first) in zip(views, page, strict=True):
                if view is not None:
                    await check_repeat(client, view, self._definition.name, first.call, secrets)
                    ids.add(view.id)
        return ids

    def _checksum_of(self, first: First) -> str:
        function = self._function
        return input_checksum(first.key, first.call, None if function is None else function.seal)

    def _adopt(self, task: Task, runs: list[R], *, is_clean_up: bool) -> None:
        """Note new runs as children of the current one, so that its cancellation reaches them."""
        started = task.activation.children.started
        if self._parent:
            task.activation.children.unrecorded.known.update(run.id for run in runs)
        for run in runs:
            run.created = run.created and run not in started
            started.setdefault(run, self._definition if run.created and not is_clean_up else None)

    async def _create(self, firsts: list[First]) -> list[Created]:
        """A job also counts as `created` if an earlier attempt of its parent has created it."""
        client = self._access.client
        chunks = await self._chunks_of(firsts)
        if self.is_one and chunks and not self._parent:
            return [await self._create_one(client, *chunks[0])]

        pages = list(pages_of(chunks, lambda pair: len(pair[1]), _PAGE_RUNS, _PAGE_BYTES))
        if len(pages) == 1:
            return await self._commit(client, pages[0])
        return await self._commit_concurrently(client, pages)

    async def _check_sizes(self, client: Client, pages: list[Page]) -> None:
        """Refuse a job that the cluster would refuse only after it has accepted earlier pages."""
        sizes = [
            (len(chunk), len(first.key.encode()) if first.key else 0)
            for first, chunk in chain.from_iterable(pages)
        ]
        if all(chunk <= _SMALL_CHUNK_BYTES and key <= _SMALL_KEY_BYTES for chunk, key in sizes):
            return

        limits = (await client._rest(LIMITS, Limits, self.timeout)).limits
        chunk_limit = min("chunk_bytes", "session_bytes", "batch_bytes", key=limits.__getitem__)
        for position, (chunk_bytes, key_bytes) in enumerate(sizes):
            if chunk_bytes > limits[chunk_limit]:
                raise _too_large("input", position, chunk_bytes, chunk_limit, limits)
            if key_bytes > limits["key_bytes"]:
                raise _too_large("key", position, key_bytes, "key_bytes", limits)

    async def _chunks_of(self, firsts: list[First]) -> Page:
        function = self._function
        if function is None:
            return [(first, cast("bytes", first.call)) for first in firsts]

        if function.hooks and (context := carried_by(function.hooks)):
            firsts = _with_calls(firsts, lambda call: call.with_context(context))
        refuse_plain_receiver(function)
        large = self._access.large_of(function.name)
        seal = function.seal
        return [(first, await large.chunk_of(cast("Call", first.call), seal)) for first in firsts]

    def _create_one(self, client: Client, first: First, chunk: bytes) -> Awaitable[Created]:
        fields = self._fields_for(first, chunk, self.trace or client._current_trace())
        if holder := holder_for(self.idempotency_key):
            return create_with_headroom(client, fields, holder, self.timeout)
        return client._created(fields, self.idempotency_key, self.timeout)

    def _txn_for(self, client: Client, page: Page) -> Txn:
        # Build first: after an invalid option, the transaction would warn that it is unused.
        trace = self.trace or client._current_trace()
        operations = [self._fields_for(first, chunk, trace) for first, chunk in page]
        txn = client.txn(timeout=self.timeout)
        txn._add_built(operations)
        if self._parent:
            txn._link(self._parent, follows=self._link_follows)
        return txn

    async def _commit(self, client: Client, page: Page) -> list[Created]:
        is_linked = bool(self._parent)
        request = self._txn_for(client, page)._close()
        try:
            await client._bridge.ask(request)
        except RitornelloError as error:
            return await self._recover(client, page, error, is_linked=is_linked)
        return _jobs_in(request, page)

    async def _commit_concurrently(self, client: Client, pages: list[Page]) -> list[Created]:
        await self._check_sizes(client, pages)
        outcomes: list[Created] = []
        sent: deque[_SentPage] = deque()
        try:
            with _partly_applied(if_any=True):
                for page in pages:
                    groups = {first.group for first, _ in page if first.group}
                    # A retry could change the order of concurrent pages, which a group may rely on.
                    while len(sent) == _PAGES_IN_FLIGHT or any(
                        groups & earlier.groups for earlier in sent
                    ):
                        outcomes += await self._finish_oldest(client, sent)

                    is_linked = bool(self._parent)
                    request = self._txn_for(client, page)._close()
                    answer = client._core.submit(request)
                    sent.append(_SentPage(page, groups, is_linked, request, answer))
                while sent:
                    outcomes += await self._finish_oldest(client, sent)
        finally:
            for unanswered in sent:
                client._core.cancel(unanswered.request)
        return outcomes

    async def _finish_oldest(self, client: Client, sent: deque[_SentPage]) -> list[Created]:
        answer = await client._bridge.wait(sent[0].answer)
        oldest = sent.popleft()
        if isinstance(answer, RitornelloError):
            return await self._recover(client, oldest.page, answer, is_linked=oldest.is_linked)
        return _jobs_in(oldest.request, oldest.page)

    async def _recover(
        self, client: Client, page: Page, error: RitornelloError, *, is_linked: bool
    ) -> list[Created]:
        """Repeat a page in smaller ones, or without its link. Or else raise the error."""
        is_too_long = isinstance(error, LimitExceeded) and error.limit == "txn_operations"
        if len(page) > 1 and (is_too_long or error.code == "too_large"):
            half = len(page) // 2
            return await self._commit_concurrently(client, [page[:half], page[half:]])

        error = _cause_of(error)
        is_refused = isinstance(error, BadRequest | Forbidden | LimitExceeded | TxnAborted)
        is_parent_cancelled = isinstance(getattr(error, "cause", None), SessionNotFound)
        if not is_linked or not is_refused or is_parent_cancelled:
            raise error from error.__cause__  # hides the `TxnAborted` around a conflict

        self._parent = ""  # if the page fails again, its error names the real cause
        if self.is_one:
            return [await self._create_one(client, *page[0])]
        return await self._commit(client, page)

    def _fields_for(self, first: First, chunk: bytes, trace: Trace | None) -> Fields:
        rejects = first.key is None or self._on_conflict == "reject"
        return build.new(
            self._definition.theme,
            chunk,
            key=first.key,
            priority=self._priority,
            after=self._after_s,
            on_conflict="reject" if rejects else "return_existing",
            trace=trace,
            group=first.group,
            checksum="" if first.key is None else self._checksum_of(first),
            parent=self._job_parent,
        )


@contextmanager
def _partly_applied(*, if_any: bool) -> Iterator[None]:
    """Once some jobs may exist, no error may say that the call was not applied."""
    try:
        yield
    except RitornelloError as error:
        if if_any:
            _with_unknown_outcome(error)
        raise


def _too_large(
    part: str, position: int, size_bytes: int, limit: str, limits: Mapping[str, int]
) -> LimitExceeded:
    detail = (
        f"the {part} at position {position} has {size_bytes:,} bytes, and the limit "
        f"{limit} is {limits[limit]:,}. Nothing was started"
    )
    fields = {"limit": limit, "bound": limits[limit], "value": size_bytes, "detail": detail}
    return LimitExceeded({"code": "limit_exceeded", "outcome": Outcome.NOT_APPLIED.value, **fields})


def _just_ended(id: str) -> KeyConflict:
    return key_conflict(f"job {id} had this key, and is gone: its input is unknown", id, "done")


def _with_calls(firsts: list[First], change: Callable[[Call], Call]) -> list[First]:
    """Change the calls of runs. The payloads of handlers stay as they are."""
    return [
        First(key, call if isinstance(call, bytes) else change(call), group)
        for key, call, group in firsts
    ]


def _jobs_in(request: Request, page: Page) -> list[Created]:
    """The jobs of a committed page. Its link knows which of them their parent has created."""
    own = {linked.id for linked in request.results[-1].linked if linked.own}
    jobs = map(created_of, request.results[: len(page)])
    return [replace(job, created=True) if job.id in own else job for job in jobs]


def _cause_of(error: RitornelloError) -> RitornelloError:
    """A taken key has the same error in a transaction as in a single start."""
    cause = error.cause if isinstance(error, TxnAborted) else None
    return cause if isinstance(cause, KeyConflict) else error


def _key_pause_s(run_backend: RunBackend) -> float:
    """The longer a cleanup has taken so far, the less often a start asks for its key."""
    last = last_end(run_backend.view)
    has_waited = last is not None and last.reason == WAITS_FOR_KEY
    waited_s = (run_backend.now_ms - last.first_ms) / 1000 if last and has_waited else 0
    return min(max(waited_s / 4, _KEY_PAUSE_MIN_S), _KEY_PAUSE_MAX_S)


def _pack_ids(ids: list[str]) -> list[str]:
    """Write many ids as ranges, such as "5-8f", so that they fit into a record."""
    if len(ids) <= _LISTED_MAX:
        return ids
    ranges: list[list[int]] = []
    for id in (int(text, 16) for text in ids):
        if ranges and ranges[-1][1] == id - 1:
            ranges[-1][1] = id
        else:
            ranges.append([id, id])
    return [f"{first:x}" if first == last else f"{first:x}-{last:x}" for first, last in ranges]


def _unpack_ids(packed: Iterable[str]) -> list[str]:
    ids: list[str] = []
    for entry in packed:
        first, is_range, last = entry.partition("-")
        numbers = range(int(first, 16), int(last, 16) + 1) if is_range else ()
        ids += [f"{number:x}" for number in numbers] or [entry]
    return ids

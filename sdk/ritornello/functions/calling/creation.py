"""Starts runs. In a function, that is a step, and the runs are children of the function's run."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from ritornello import fields as build
from ritornello.common.times import seconds_of
from ritornello.errors import (
    BadRequest,
    Forbidden,
    KeyConflict,
    LimitExceeded,
    SessionNotFound,
    TxnAborted,
)
from ritornello.fields import Seconds, Target
from ritornello.functions.backend.access import Access
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.backend.other_runs import read_all
from ritornello.functions.calling.parents import with_parent
from ritornello.functions.calling.repeats import StartConflict, refuse_other_arguments
from ritornello.functions.calling.run import RunBase, step_for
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
from ritornello.limits import pages_of
from ritornello.models import Created
from ritornello.runs.records import SCHEDULE, WAITS_FOR_KEY, Call
from ritornello.sessions.client import Client

# By default, a transaction has up to 128 operations. One of them links the runs to their parent.
_PAGE_RUNS = 127
_PAGE_BYTES = 1 << 20
_LISTED_MAX = 20_000  # more ids are recorded as ranges
# The pause between two tries of a start whose key a cancelled run has
_KEY_PAUSE_MIN_S = 0.25
_KEY_PAUSE_MAX_S = 60.0

R = TypeVar("R", bound=RunBase)


class First(NamedTuple):
    """What a new run begins with."""

    key: str | None
    call: Call
    group: str | None


def check_key(definition: Definition, key: str | None) -> None:
    if key == SCHEDULE and definition.schedule is not None:
        raise ValueError(f"the key {SCHEDULE!r} is reserved for the schedule of {definition.name}")


def check_group(definition: Definition, group: str | None) -> None:
    if not group and definition.defaults.get("in_order"):
        raise ValueError(f"{definition.name} has in_order=True, so start its runs with group=...")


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
    """One call of `start` or `start_many`."""

    _access: Access
    _definition: Definition
    _after_s: float
    _priority: int | None
    _on_conflict: StartConflict
    is_one: bool
    _parent: str = ""  # the id of the run that the new runs are linked to

    async def runs(
        self,
        firsts: list[First],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        make: Callable[..., R],
    ) -> list[R]:
        """Start the runs. A function recognises the step by `args` and `kwargs`."""
        task = current.get()
        if task is None:
            firsts = [
                First(key, with_parent(call, self._access), group) for key, call, group in firsts
            ]
            return await self._without_parent(firsts, make)
        refuse_plain_caller(self._definition)

        def keys_of(step_key: str) -> tuple[Definition, list[str]]:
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
            await hand_back_before(self._definition)
            try:
                outcomes = await self._create_children(task, firsts, keys_of(work.key)[1])
            except KeyConflict as error:
                if error.phase != "cancelled":
                    raise
                raise Later(_key_pause_s(task.activation.run_backend), WAITS_FOR_KEY) from None

            # With a generated key, only an earlier attempt can have created the run.
            existed = [
                id
                for first, (id, is_created) in zip(firsts, outcomes, strict=True)
                if first.key and not is_created
            ]
            work.record = replace(work.record, existed=tuple(_pack_ids(existed)))

            started = task.activation.children.started
            repeats = [
                (id, first.call)
                for first, (id, is_created) in zip(firsts, outcomes, strict=True)
                if first.key and (not is_created or make(id, first.key) in started)
            ]
            await self._compare(repeats)
            return outcomes[0][0] if self.is_one else _pack_ids([id for id, _ in outcomes])

        name = "start" if self.is_one else "start_many"
        step = step_for(task, self._access, f"{self._definition.name}.{name}", start, args, kwargs)
        step.work.starts = keys_of
        step.is_repeatable = True

        self._parent = "" if step.record.cluster else task.activation.run_backend.view.id

        # A run that a cleanup starts must outlive the cancellation of its parent.
        is_clean_up = task.is_undoing() or works_for_clean_up()
        outlives = self._parent if is_clean_up else task.activation.journal.call.outlives
        follows = task.activation.definition.cancels_children and not is_clean_up
        family = {"parent": self._parent, "outlives": outlives, "follows": follows}
        if self._parent:
            firsts = [first._replace(call=replace(first.call, **family)) for first in firsts]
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

    async def _create_children(
        self, task: Task, firsts: list[First], keys: list[str]
    ) -> list[tuple[str, bool]]:
        """Like `_create`, but takes over the children that an interrupted attempt has started."""
        unrecorded = task.activation.children.unrecorded
        chosen_keys = dict.fromkeys(first.key for first in firsts if first.key)
        found = await unrecorded.find(self._definition, chosen_keys) if self._parent else {}
        pairs = zip(firsts, keys, strict=True)
        missing = [first._replace(key=key) for first, key in pairs if key not in found]
        new = iter(await self._create(missing))
        return [(found[key], True) if key in found else next(new) for key in keys]

    async def _without_parent(self, firsts: list[First], make: Callable[..., R]) -> list[R]:
        if any(first.key is None for first in firsts):  # a replay finds only runs with a key
            refuse_elsewhere()
        check_start(self._access.backend, self._definition)

        # A step that is repeated may pass a new id or time, and that is no mistake.
        compares = current_step.get() is None
        compared: set[str] = set()
        if compares and len(firsts) > 1:  # a conflict must start none of the other runs
            theme = self._definition.theme
            compared = await self._compare([((theme, key), call) for key, call, _ in firsts if key])

        outcomes = [*zip(firsts, await self._create(firsts), strict=True)]
        if compares:
            existing = ((id, first.call) for first, (id, is_new) in outcomes if not is_new)
            await self._compare([(id, call) for id, call in existing if id not in compared])
        return [make(id, first.key, created=is_created) for first, (id, is_created) in outcomes]

    async def _compare(self, repeats: Sequence[tuple[Target, Call]]) -> set[str]:
        """Raise `KeyConflict` if a run has other arguments than its call. Returns the runs' ids."""
        is_task = self._definition.for_run is not None  # its key is made from its arguments
        if self._on_conflict == "return_existing" or is_task:
            return set()
        client = self._access.client
        views = await read_all([(client, target) for target, _ in repeats])
        for view, (_, call) in zip(views, repeats, strict=True):
            if view is not None:
                await refuse_other_arguments(self._definition, view, call, client)
        return {view.id for view in views if view is not None}

    def _adopt(self, task: Task, runs: list[R], *, is_clean_up: bool) -> None:
        """Note new runs as children of the current one, so that its cancellation reaches them."""
        started = task.activation.children.started
        if self._parent:
            task.activation.children.unrecorded.known.update(run.id for run in runs)
        for run in runs:
            run.created = run.created and run not in started
            started.setdefault(run, self._definition if run.created and not is_clean_up else None)

    async def _create(self, firsts: list[First]) -> list[tuple[str, bool]]:
        """Returns the id of each run, and whether this call or its parent has created the run."""
        client = self._access.client
        large = self._access.large_of(self._definition.name)
        context = carried_by(self._definition.hooks) if self._definition.hooks else None
        if context:
            firsts = [first._replace(call=first.call.with_context(context)) for first in firsts]

        outcomes: list[tuple[str, bool]] = []
        refuse_plain_receiver(self._definition)
        seal = self._definition.seal
        chunks = [(first, await large.chunk_of(first.call, seal)) for first in firsts]

        for page in pages_of(chunks, lambda pair: len(pair[1]), _PAGE_RUNS, _PAGE_BYTES):
            if self._parent:
                try:
                    outcomes += await self._commit(client, page)
                    continue
                except (BadRequest, Forbidden, LimitExceeded, TxnAborted) as error:
                    if isinstance(getattr(error, "cause", None), SessionNotFound):
                        raise  # the parent is cancelled
                # Try again without the link. If that fails too, its error names the real cause.
                self._parent = ""

            if self.is_one:
                ((first, chunk),) = page
                options = self._options_for(first)
                fields = build.new(
                    self._definition.theme, chunk, trace=client._current_trace(), **options
                )
                answer = await client._once(fields, None)
                outcomes.append((answer.id, answer.created))
            else:
                outcomes += await self._commit(client, page)
        return outcomes

    async def _commit(
        self, client: Client, page: list[tuple[First, bytes]]
    ) -> list[tuple[str, bool]]:
        txn = client.txn()
        for first, chunk in page:
            txn.new(self._definition.theme, chunk, **self._options_for(first))
        if self._parent:
            txn._link(self._parent)
        try:
            answers = [answer for answer in await txn.commit() if isinstance(answer, Created)]
        except TxnAborted as error:
            if isinstance(error.cause, KeyConflict):
                raise error.cause from None
            raise
        return [(answer.id, answer.created or answer.id in txn._own) for answer in answers]

    def _options_for(self, first: First) -> dict[str, Any]:
        return {
            "key": first.key,
            "after": self._after_s,
            "priority": self._priority,
            "group": first.group,
            "on_conflict": "reject" if first.key is None else "return_existing",
        }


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

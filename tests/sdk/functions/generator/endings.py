"""Random functions with careless error handling, which are cancelled at any point.

The oracle cannot judge them, because plain asyncio would hang, or lose errors. So this checks how
their runs end:

- A run that returns has done each of its steps.
- A cancelled run ends, even if it waits for ever. It has released each seat that it has reserved.
- No `asyncio.wait` hides a cancellation.
- Each `finally` block, and each exit of a context manager, has run to its end.
- A child of a cancelled run continues only if a cleanup has started it.
- A start with the key of a cancelled child starts a new run.
- No recorded step is done again, and no attempt fails without a failed step.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack
from dataclasses import replace
from itertools import count
from random import Random

import anyio

import ritornello
from ritornello import Cancelled
from ritornello.common.interruptions import found_in
from ritornello.functions.event_loop.internals import error_in
from ritornello.runs.records import CANCEL
from ritornello.verdicts import Finish, Park, Remove, Verdict
from tests.sdk.functions.generator.clock import Wrong
from tests.sdk.functions.generator.lives import Life, life
from tests.sdk.functions.generator.oracle.scripts import Part
from tests.sdk.functions.generator.stage import Stage, Weather, deaths_of

_LEAVES = ("step", "step", "flaky", "sleep", "nap", "receive", "child", "again")
_ENDLESS = ("event", "queue", "lock", "future", "long_nap", "never", "anyio_event")
_BLOCKS = (
    *("seat", "seat", "hold", "hold", "manage"),
    *("each", "gather", "group", "wait", "pool", "completed", "wait_for"),
)
_SCALE_MS = 100_000


def _part_of(
    random: Random, depth: int, leaves: tuple[str, ...], blocks: list[str], ids: Iterator[int]
) -> Part:
    time_ms = random.randint(200, _SCALE_MS)
    if not depth or (depth < 3 and random.random() < 0.3):
        return Part(random.choice(leaves), str(next(ids)), time_ms)
    parts = [_part_of(random, depth - 1, leaves, blocks, ids) for _ in range(random.randint(1, 3))]
    return Part(random.choice(blocks), str(next(ids)), time_ms, parts=tuple(parts))


class _Function:
    """Has a method for each kind of part."""

    def __init__(self, run: _Run) -> None:
        self._app, self._work = run.app, run.work
        self._run = run

    async def do(self, part: Part) -> None:
        await getattr(self, f"_{part.kind}")(part)

    def _tasks(self, part: Part) -> list[asyncio.Task[None]]:
        return [asyncio.create_task(self.do(one)) for one in part.parts]

    async def _step(self, part: Part) -> None:
        await self._app.step(self._work, part.kind, part.id, part.time_ms // 10)

    _flaky = _step

    async def _sleep(self, part: Part) -> None:
        await self._app.sleep(part.time_ms / 1000)

    async def _nap(self, part: Part) -> None:
        await asyncio.sleep(part.time_ms / 1000)

    async def _receive(self, part: Part) -> None:
        await self._app.receive(part.id)

    _never = _receive

    async def _event(self, _: Part) -> None:
        await asyncio.Event().wait()

    async def _queue(self, _: Part) -> None:
        await asyncio.Queue().get()

    async def _lock(self, _: Part) -> None:
        await asyncio.Semaphore(0).acquire()

    async def _future(self, _: Part) -> None:
        await asyncio.Future()

    async def _long_nap(self, _: Part) -> None:
        await asyncio.sleep(1e9)

    async def _anyio_event(self, _: Part) -> None:
        await anyio.Event().wait()

    async def _seat(self, part: Part) -> None:
        await self._app.step(self._work, "reserve", part.id, 100)
        try:
            await self._each(part)
        except Cancelled:
            await self._app.step(self._work, "release", part.id, part.time_ms // 10)
            raise
        await self._app.step.options(always=True)(self._work, "use", part.id, 100)

    async def _hold(self, part: Part) -> None:
        try:
            await self._app.step(self._work, "take", part.id, 100)
            await self._each(part)
        finally:
            await self._app.sleep(part.time_ms / 10_000)
            await self._run.child.start(f"refund {part.id}", part.time_ms, key=f"refund {part.id}")
            await self._app.step(self._work, "return", part.id, part.time_ms // 10)

    async def _manage(self, part: Part) -> None:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._app.step, self._work, "return", part.id, 100)
            await self._app.step(self._work, "take", part.id, 100)
            await self._each(part)

    async def _child(self, part: Part) -> None:
        await (await self._run.child.start(part.id, part.time_ms)).result()

    async def _again(self, part: Part) -> None:
        first = await self._run.child.start(f"old {part.id}", 10**9, key=part.id)
        await self._app.sleep(part.time_ms / 10_000)
        await first.cancel()
        if not (
            await self._run.child.start(
                part.id, part.time_ms, key=part.id, on_conflict="return_existing"
            )
        ).created:
            self._run.wrong.append(f"the start {part.id} was swallowed")

    async def _each(self, part: Part) -> None:
        for one in part.parts:
            await self.do(one)

    async def _gather(self, part: Part) -> None:
        await asyncio.gather(*map(self.do, part.parts))

    async def _group(self, part: Part) -> None:
        async with asyncio.TaskGroup() as group:
            for one in part.parts:
                group.create_task(self.do(one))

    async def _wait(self, part: Part) -> None:
        """Nobody looks at the results."""
        tasks, _ = await asyncio.wait(self._tasks(part))
        if any(isinstance(error_in(one), Cancelled) for one in tasks):
            self._run.wrong.append(f"the wait {part.id} has hidden the cancellation")

    async def _pool(self, part: Part) -> None:
        """As in the manual of asyncio."""
        queue: asyncio.Queue[Part] = asyncio.Queue()
        for one in part.parts:
            queue.put_nowait(one)

        async def work() -> None:
            while True:
                await self.do(await queue.get())
                queue.task_done()

        workers = [asyncio.create_task(work()) for _ in range(2)]
        try:
            await queue.join()
        finally:
            for one in workers:
                one.cancel()
        await asyncio.gather(*workers, return_exceptions=True)

    async def _completed(self, part: Part) -> None:
        for one in asyncio.as_completed([*map(self.do, part.parts)]):
            await one

    async def _wait_for(self, part: Part) -> None:
        await asyncio.wait_for(self._each(part), 2e9)


class _Run(Stage):
    def __init__(self, tree: Part, cancel_ms: int | None, seed: int) -> None:
        random = Random(f"weather {seed}")
        late_ms = random.choice((0, _SCALE_MS))
        weather = Weather(deaths=deaths_of(random), late_ms=lambda: random.randint(0, late_ms))
        super().__init__(random, weather, is_blocking=False)
        self.tree = tree
        self.keys: dict[str, set[str]] = {}  # of the steps that have begun, by name
        self.end: Verdict | None = None
        has_deadline = cancel_ms is not None and random.random() < 0.5
        deadline = cancel_ms / 1000 if cancel_ms and has_deadline else None
        self.child = self.define(self._child, "child")
        root = self.define(self._root, "root", deadline=deadline)
        self.session = self.start(root, key=None, after_s=0)
        self.clock.call_later(100 * _SCALE_MS, self.wrong.append, "the run hangs")
        sent = [(one.time_ms, one.id) for one in tree if one.kind == "receive"]
        for time_ms, name in sent + [(cancel_ms, CANCEL)] * bool(cancel_ms and not has_deadline):
            self.clock.call_later(time_ms, self.cluster.send, self.session, name, b"1")

    async def _root(self) -> None:
        await _Function(self).do(self.tree)

    async def _child(self, id: str, time_ms: int) -> None:
        try:
            await self.app.step(self.work, "take", f"child {id}", 100)
            await self.app.sleep(time_ms / 1000)
        finally:
            await self.app.step(self.work, "return", f"child {id}", min(time_ms, _SCALE_MS) // 10)

    async def work(self, kind: str, id: str, time_ms: int) -> str:
        name, key = f"{kind} {id}", ritornello.step_key()
        if any(key.encode() in one for one in life.get().session.journal):
            self.wrong.append(f"{name} is done again after it was recorded")
        is_first = name not in self.keys
        self.keys.setdefault(name, set()).add(key)
        await life.get().spend(time_ms)
        if kind == "flaky" and is_first:
            raise ConnectionError
        return key

    def judge(self, own: Life, verdict: Verdict) -> Verdict:
        if own.error is not None and not found_in(own.error, ConnectionError):
            self.wrong.append(f"an attempt has failed with {own.error!r}")
        if own.session is not self.session:
            if isinstance(verdict, Park):
                self.wrong.append(f"a child is parked: {verdict.reason}")
            return verdict
        if isinstance(verdict, Finish | Park | Remove):
            self.end = verdict
            self._check(b"".join(self.session.journal).decode())
            self._check_children()
        return Park("it was cancelled") if isinstance(verdict, Remove) else verdict

    def _check_children(self) -> None:
        """A refund belongs to the cleanup, so it survives. Other children end with their parent."""
        for child in self.cluster.sessions.values():
            if child.creator is not self.session:
                continue
            if (child.key or "").startswith("refund"):
                if child.is_cancelled or child.phase == "removed":
                    self.wrong.append(f"{child.key} was cancelled")
            elif not (isinstance(self.end, Finish) or child.has_ended or child.is_cancelled):
                self.wrong.append(f"the child {child.key} continues")

    def run_to_end(self) -> None:
        self.run_until(lambda: not self.cluster.open)
        for name in self.keys:
            if name.startswith("take") and name.replace("take", "return") not in self.keys:
                raise Wrong(f"the cleanup after {name} was skipped")

    def _check(self, journal: str) -> None:
        done = {name for name, keys in self.keys.items() if any(key in journal for key in keys)}
        if isinstance(self.end, Park) and "deadline" not in self.end.reason:
            self.wrong.append(f"the run is parked: {self.end.reason}")
        for one in self.tree:
            is_lost = one.kind in {"step", "flaky"} and f"{one.kind} {one.id}" not in done
            if is_lost and isinstance(self.end, Finish):
                self.wrong.append(f"the run has returned without step {one.id}")
            seat = {kind for kind in ("reserve", "use", "release") if f"{kind} {one.id}" in done}
            if len(seat) not in {0, 2}:
                self.wrong.append(f"seat {one.id} has the steps {sorted(seat)}")


def _trial_of(seed: int) -> tuple[Part, int | None]:
    random = Random(f"endings {seed}")
    cancel_ms = random.randint(1, 2 * _SCALE_MS) if random.random() < 0.7 else None
    leaves = (*_LEAVES, *(random.sample(_ENDLESS, 2) if cancel_ms else ()))
    # A task group would run a `finally` because of another task's failure, which a retry lacks.
    left_out = random.choice(({"group"}, {"hold", "manage"}, {"flaky"}))
    leaves = tuple(kind for kind in leaves if kind not in left_out)
    blocks = [kind for kind in _BLOCKS if kind not in left_out]
    return _part_of(random, 3, leaves, blocks, count(1)), cancel_ms


def _attempt(tree: Part, cancel_ms: int | None, seed: int) -> _Run:
    run = _Run(tree, cancel_ms, seed)
    run.run_to_end()
    return run


def check(seed: int) -> str:
    """Returns how the run has ended, or raises `Wrong`."""
    run = _attempt(*_trial_of(seed), seed)
    return "did all their steps" if isinstance(run.end, Finish) else "undid all their steps"


def check_death(tree: Part, cancel_ms: int, write: int, seed: int) -> None:
    """Let the worker die just before this write, and no other. Raises `Wrong`."""
    run = _Run(tree, cancel_ms, seed)
    run.weather = Weather(deaths={write: "before"}.get)
    run.run_to_end()


def explained(seed: int) -> str:
    """Find a smaller function that fails, and describe its run."""
    tree, cancel_ms = _trial_of(seed)
    while found := next((one for one in _smaller(tree) if _fails(one, cancel_ms, seed)), None):
        tree = found
    run = _Run(tree, cancel_ms, seed)
    lines = [str(tree), f"cancelled after {cancel_ms} ms"]
    try:
        run.run_to_end()
    except Wrong as error:
        lines.insert(0, f"smallest failure: {error}")
    return "\n".join([*lines, *(one.decode() for one in run.session.journal)])


def _fails(tree: Part, cancel_ms: int | None, seed: int) -> bool:
    try:
        _attempt(tree, cancel_ms, seed)
    except Wrong:
        return True
    return False


def _smaller(block: Part) -> Iterator[Part]:
    yield from block.parts
    for place, part in enumerate(block.parts):
        before, after = block.parts[:place], block.parts[place + 1 :]
        if before or after:
            yield replace(block, parts=(*before, *after))
        for one in _smaller(part):
            yield replace(block, parts=(*before, one, *after))

"""Executes a script as a run, and checks what must hold in any weather."""

import asyncio
from collections.abc import AsyncIterator
from random import Random
from typing import Any
from unittest.mock import patch

import msgspec

import ritornello
from ritornello.functions.execution import activation as activations
from ritornello.runs.records import CANCEL, decoded
from ritornello.verdicts import Finish, Park, Store, Verdict
from tests.sdk.functions.generator.clock import Wrong
from tests.sdk.functions.generator.cluster import Session
from tests.sdk.functions.generator.lives import Life, life
from tests.sdk.functions.generator.oracle.diary import Diary, Page, WatchedOrder, page
from tests.sdk.functions.generator.oracle.player import Declined, Passing, Past, Player
from tests.sdk.functions.generator.oracle.scripts import Part, Script
from tests.sdk.functions.generator.stage import Stage, Weather, awaited, each_of

_IDLE_MAX_MS = 62_000  # a run that waits for longer must leave its worker
_MUCH_LATER_S = 10**7


class Durable(Stage):
    """A run of a script. Its children need no workers: each ends after its time."""

    def __init__(self, script: Script, random: Random, weather: Weather, kills: float) -> None:
        """`kills` is the share of workers that die at a random time."""
        super().__init__(random, weather, is_blocking=script.is_blocking)
        self.script = script
        self.diary = Diary(self.clock)
        self.begun_ms: dict[str, int] = {}  # the last beginning of each step, by its id
        self.ends_ms: dict[tuple[str, int], int] = {}  # of children, by part and number
        self.child = self.define(self._child, "child")
        self.work = self.callable(self._work)
        # If a function fails by itself, nobody knows which of its last timeouts were the cause.
        self.has_renewed_timeout = False
        self._kills = kills
        self._checksums: dict[str, int] = {}  # with which steps have begun, by their ids
        self._cleaning: set[Life] = set()  # workers with a cancelled step that has not ended
        self._lives: dict[Life, tuple[Page, int]] = {}  # with the time of the beginning
        self._result: object = None  # once the function has returned
        self._received: list[int] = []  # the messages that the last verdict has covered
        self._cancel_ms: int | None = None
        root = self.define(self._root, "root", final=Declined)
        self.session = self.start(root, *Past(), key=None, after_s=0)
        self._parts = {one.id: one for tree in (*script.turns, script.undo) for one in tree}
        for number, (time_ms, name) in enumerate(script.messages):
            self.clock.call_later(time_ms, self.cluster.send, self.session, name, b"%d" % number)
        if script.cancel_ms is not None:
            self.clock.call_later(script.cancel_ms, self._cancel)

    def run(self) -> None:
        """Raises `Wrong`."""
        with patch.object(activations, "EventScheduler", WatchedOrder):
            self.run_until(lambda: self.session.has_ended)
        if self.session.phase == "parked":
            raise Wrong(f"the run is parked: {self.session.history[-1].reason}")
        self._check_messages()

    def _cancel(self) -> None:
        self._cancel_ms = self.clock.now_ms
        self.cluster.send(self.session, CANCEL, b"")

    def _check_messages(self) -> None:
        """Of each name, the function must have got the oldest messages, in order."""
        words = [text.split() for text, _ in self.diary.notes]
        kinds = {"receive", "poll", "insist"}
        got = [int(one[-1]) for one in words if one[0] in kinds and one[-1].isdecimal()]
        names = [name for _, name in self.script.messages]
        for name in sorted({*names}):
            found = [one for one in got if names[one] == name]
            sent = [number for number, one in enumerate(names) if one == name]
            if found != sent[: len(found)]:
                raise Wrong(f"the function got the messages {found} of {sent}")

        # The end deletes exactly these. The cluster passes the others on.
        for message in self.session.messages:
            is_covered = message.number in self._received
            if message.name in names and is_covered != (int(message.data) in got):
                raise Wrong(f"the end covers {self._received}, which is wrong for {message}")

    def unexcused_ms(self, begin_ms: int, end_ms: int) -> int:
        """How much of a period the run could have used."""
        free_ms = 0
        for first_ms, last_ms in sorted(self.excuses) if begin_ms < end_ms else ():
            if first_ms < end_ms and last_ms > begin_ms:
                free_ms += max(first_ms - begin_ms, 0)
                begin_ms = last_ms
        return free_ms + max(end_ms - begin_ms, 0)

    # Workers

    def on_due(self, session: Session) -> None:
        if session is self.session:
            super().on_due(session)
            return
        id, number = msgspec.json.decode(session.first)["args"]
        time_ms = self._parts[id].children[number]
        self.ends_ms[id, number] = self.clock.now_ms + abs(time_ms)
        verdict = Park("it has failed") if time_ms < 0 else Finish(b"%d" % number)
        self.clock.call_later(abs(time_ms), self.cluster.give, session, verdict)

    def on_begin(self, own: Life) -> None:
        past = Past(*msgspec.json.decode(own.view.chunks[0])["args"])
        page.set(Page(self.diary, past.notes))
        self._lives[own] = page.get(), self.clock.now_ms
        if self.random.random() < self._kills and own.view.attempts < 30:
            self.clock.call_later(self.random.randint(1, 2 * self.script.scale_ms), own.die)

    def judge(self, own: Life, verdict: Verdict) -> Verdict:
        """Before the run ends, let another worker replay its whole journal."""
        self._received = own.received
        if own.error is not None and not _is_passing(own.error):
            self.wrong.append(f"an attempt has failed with {own.error!r}")
        if not isinstance(verdict, Finish) or not self.script.is_sealed:
            return verdict
        if self._result is None:
            self.on_end(own)
            self._result = verdict.result
            return Store(_MUCH_LATER_S, "it is replayed")
        if verdict.result != self._result:
            self.wrong.append("a replay of the whole journal has another result")
        return verdict

    def on_end(self, own: Life) -> None:
        own_page, begun_ms = self._lives[own]
        if self._result is not None:
            return
        verdict, activation = own.verdict, own.attempt.activation
        if activation is not None and activation.scheduler.failure is None and own_page.is_closed:
            _, records = decoded([self.session.first, *self.session.chunks[len(own.view.chunks) :]])
            self.has_renewed_timeout |= any(not one[-1] for it in records for one in it.deadlines)
        own_page.is_closed = True
        is_lost = isinstance(verdict, Store) and verdict.reason not in {"it sleeps", "it restarts"}
        self.diary.add(own_page, is_lost=is_lost)
        if isinstance(verdict, Store) and is_lost:
            pause_ms = self.weather.retry_ms if verdict.after is None else 0
            self.excuses.append((begun_ms, self.clock.now_ms + pause_ms))

    # Functions and steps

    async def _root(self, turn: int, notes: int, checksum: int) -> int:
        operations = _Operations(self, life.get(), page.get())
        past, restarts = await Player(self.script, operations, Past(turn, notes, checksum)).play()
        if restarts:
            self.app.restart(*past)
        return past.checksum

    async def _child(self, id: str, number: int) -> int:
        raise NotImplementedError

    async def _work(self, kind: str, id: str, time_ms: int, checksum: int) -> str:
        own, key = life.get(), ritornello.step_key()
        own.check()
        is_first = id not in self._checksums
        self._check_step(own, id, checksum, key)
        fails = kind in {"flaky", "fallback"} and (is_first or self.random.random() < 0.2)
        try:
            await own.spend(self.random.randint(0, time_ms) if fails else time_ms)
        except BaseException:
            await self._clean_up(own)
            raise
        finally:
            own.announce()  # nothing is promised about a message that its worker cannot know of
        if fails:
            self.excuse(_IDLE_MAX_MS)  # the other steps may end first
            raise Passing
        if kind == "decline":
            raise Declined(key)
        return key

    def _check_step(self, own: Life, id: str, checksum: int, key: str) -> None:
        self.begun_ms[id] = self.clock.now_ms
        if self._checksums.setdefault(id, checksum) != checksum:
            self.wrong.append(f"step {id} has begun after two different pasts")
        if any(key.encode() in one for one in self.session.journal):
            self.wrong.append(f"step {id} is done again after it was recorded")
        if id.startswith("instead"):
            self.wrong.append(f"a step has begun {id}, which has failed")
        if own in self._cleaning:
            self.wrong.append(f"step {id} has begun before a cancelled step has ended")
        is_late = self._cancel_ms is not None and self._cancel_ms < self.clock.now_ms
        if is_late and not id.startswith("undo"):
            self.wrong.append(f"step {id} has begun after the cancellation")

    async def _clean_up(self, own: Life) -> None:
        time_ms = self.random.choice((0, 0, self.script.scale_ms // 20))
        if not own.is_dead:
            self.excuse(time_ms)
            self._cleaning.add(own)
            await own.spend(time_ms)
            self._cleaning.discard(own)


def _is_passing(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_passing, error.exceptions))
    return isinstance(error, Passing)


class _Operations:
    """The operations of the function on one worker."""

    def __init__(self, run: Durable, own: Life, own_page: Page) -> None:
        self._run = run
        self._app = run.app
        self._life = own
        self._page = own_page
        self._open: list[str] = []  # the kinds of the parts that have begun, and not ended

    def note(self, text: str) -> None:
        activation, notes = self._life.attempt.activation, self._page.notes
        if activation is None or not activation.is_open or self._page.is_closed:
            return
        run, kind = self._run, text.partition(" ")[0]
        if notes and run.clock.now_ms - notes[-1][1] > _IDLE_MAX_MS:
            since_ms = max(notes[-1][1], self._life.held_ms)
            self._check_leaving(run.unexcused_ms(since_ms, run.clock.now_ms))
        (self._open.append if text.endswith("begins") else self._open.remove)(kind)
        self._page.note(text)

    def _check_leaving(self, idle_ms: int) -> None:
        works = {"step", "named", "decline", "flaky", "fallback"}.intersection(self._open)
        waits = {"sleep", "receive", "poll", "insist", "end"}.intersection(self._open)
        if waits and not works and idle_ms > _IDLE_MAX_MS:
            self._run.wrong.append(f"the run has kept its worker for {idle_ms} ms without a step")

    def fail(self) -> None:
        self._page.close()

    async def step(self, part: Part, checksum: int) -> None:
        step = self._app.step.options(name=part.id) if part.kind == "named" else self._app.step
        # Large numbers are not compared, since they may be times.
        await awaited(step(self._run.work, part.kind, part.id, part.time_ms, checksum % 10**8))

    async def sleep(self, time: float) -> None:
        await awaited(self._app.sleep(time))

    async def receive(self, names: tuple[str, ...], timeout: float | None) -> Any:
        if len(names) == 1:
            return await awaited(self._app.receive(names[0], timeout))
        found = await awaited(self._app.receive(names, timeout))
        return None if found is None else found.data

    async def start(self, part: Part) -> Any:
        child = self._run.child
        if len(part.children) == 1:
            return [await awaited(child.start(part.id, 0))]
        return await awaited(child.start_many([(part.id, n) for n in range(len(part.children))]))

    async def result(self, run: Any, timeout: float | None) -> object:
        return await awaited(run.result(timeout))

    async def results(self, runs: list[Any], timeout: float | None) -> Any:
        return await awaited(self._app.results(runs, timeout))

    def as_completed(self, runs: list[Any]) -> AsyncIterator[Any]:
        return each_of(self._app.as_completed(runs))

    def in_order(self, calls: list[Any]) -> list[Any]:
        return calls

    def timeout_at(self, when: float) -> asyncio.Timeout:
        return asyncio.timeout_at(when)

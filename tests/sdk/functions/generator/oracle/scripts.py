"""Random functions, as trees of parts, and the messages that they get."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from random import Random

NAMES = ("paid", "packed", "lost")

_STEPS = ("step", "step", "step", "named", "decline", "flaky", "fallback")
_WAITS = ("sleep", "sleep", "receive", "receive", "poll", "poll", "insist")
_CHILDREN = ("result", "results", "as_completed")
_LOCAL = ("nap", "nap", "nap", "thread", "thread", "spin", "put", "get")
_TASKS = ("gather", "group", "race", "race", "wait", "lock", "pool", "event", "completed")
_BLOCKS = (*_TASKS, "each", "tidy", "timeout", "wait_for", "until", "scope")


@dataclass(frozen=True)
class Part:
    """An operation, or a block of other parts. `Player` has a method for each kind."""

    kind: str
    id: str
    time_ms: int  # its duration or timeout
    names: tuple[str, ...] = ()  # of messages
    children: tuple[int, ...] = ()  # the duration of each child; negative if it is parked then
    parts: tuple[Part, ...] = ()

    def __str__(self) -> str:
        details = "".join(f" {one}" for one in (*self.names, *self.children))
        inner = "".join(f"\n{one}" for one in self.parts).replace("\n", "\n    ")
        return f"{self.kind} {self.id}: {self.time_ms} ms{details}{inner}"

    def __iter__(self) -> Iterator[Part]:
        yield self
        for one in self.parts:
            yield from one


@dataclass(frozen=True)
class Script:
    """A function, and what happens to its run. Times count from the start of the run."""

    turns: tuple[Part, ...]  # the run restarts between them
    undo: Part
    messages: tuple[tuple[int, str], ...]  # times and names, in order
    cancel_ms: int | None
    scale_ms: int  # the longest duration of an operation
    is_blocking: bool
    is_sealed: bool  # whether it ends with a step, so that its journal has all that it did

    def __str__(self) -> str:
        lines = [*self.turns, f"messages: {self.messages}"]
        if self.cancel_ms is not None:
            lines += [f"cancelled after {self.cancel_ms} ms, and then:", self.undo]
        return "\n".join(map(str, lines))


class _Author:
    def __init__(self, random: Random, *, has_ties: bool) -> None:
        self.random = random
        self.scale_ms = random.choice((4_000, 4_000, 100_000, 100_000, 3_600_000))
        self.is_blocking = random.random() < 0.15
        self._grain_ms = self.scale_ms // 4 if has_ties else 1
        self._numbers = count(1)
        # Each function leaves out some kinds, so that the others meet more often.
        kinds = (*_STEPS, *_WAITS, *_CHILDREN, *(() if self.is_blocking else _LOCAL))
        self._kinds = ["step", *(one for one in kinds if random.random() < 0.6)]

    def time_ms(self) -> int:
        least = 0 if self._grain_ms > 1 else 101  # shorter waits for messages are not recorded
        return self._grain_ms * self.random.randint(least, self.scale_ms // self._grain_ms)

    def block(self, kind: str, depth: int, prefix: str = "") -> Part:
        depth = 1 if kind == "scope" else depth  # anyio would spin while tasks clean up
        parts = tuple(self._part(depth - 1, prefix) for _ in range(self.random.randint(2, 3)))
        time_ms = self.time_ms() + self.time_ms()
        if kind == "until":  # see `event_loop.timers`
            time_ms = 100 + time_ms // 100 * 100
        return Part(kind, f"{prefix}{next(self._numbers)}", time_ms, parts=parts)

    def _part(self, depth: int, prefix: str) -> Part:
        random = self.random
        if depth and random.random() < 0.65:
            return self.block("each" if self.is_blocking else random.choice(_BLOCKS), depth, prefix)
        kind, names, children = random.choice(self._kinds), [], []
        if kind in {"receive", "poll", "insist"}:
            names = random.sample(NAMES, random.choice((1, 1, 2)))
        elif kind in _CHILDREN:
            many = 1 if kind == "result" else random.randint(2, 3)
            children = [self.time_ms() * random.choice((1, 1, 1, -1)) for _ in range(many)]
        id = f"{prefix}{next(self._numbers)}"
        return Part(kind, id, self.time_ms(), tuple(names), tuple(children))


def script_of(random: Random, *, has_ties: bool) -> Script:
    """Write a function. With `has_ties`, many things happen at the same time."""
    author = _Author(random, has_ties=has_ties)
    depths = random.choice(((2,), (3,), (3,), (3,), (2, 2)))
    turns = tuple(author.block("each", one) for one in depths)
    undo = author.block("each", random.randint(1, 2), "undo ")

    def moment_ms() -> int:
        return sum(author.time_ms() for _ in range(random.randint(1, 4)))

    # Each wait has a message of each of its names, so none waits for ever.
    names = [name for tree in (*turns, undo) for one in tree for name in one.names]
    messages = tuple(sorted((moment_ms(), one) for one in names))
    cancel_ms = moment_ms() if random.random() < 0.3 else None
    is_sealed = random.random() < 0.5
    return Script(turns, undo, messages, cancel_ms, author.scale_ms, author.is_blocking, is_sealed)

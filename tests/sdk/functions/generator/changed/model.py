"""A simple model of a program: which calls it makes, and how often."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from itertools import combinations
from typing import Any, NamedTuple
from uuid import UUID

from tests.sdk.functions.generator.changed.programs import CHOICE, Body, Part


@dataclass(frozen=True, order=True)
class Item:
    """An argument."""

    name: str
    size: int


def call_text(name: str, args: tuple[Any, ...]) -> str:
    """A call as text, without arguments that are new in each attempt, since runs ignore them."""
    return f"{name}({', '.join(repr(one) for one in args if not _is_fresh(one))})"


def _is_fresh(value: Any) -> bool:
    return isinstance(value, UUID | float) or str(value).startswith("fresh")


class Call(NamedTuple):
    """A call that a program makes."""

    kind: str
    text: str
    is_sure: bool  # False if the call depends on a race or a timeout
    is_cancellable: bool = False  # the call may take effect although it is cancelled


def calls_of(
    body: Body,
    patches: Mapping[str, bool],
    turn: int = 0,
    item: Any = "a",
    *,
    is_sure: bool = True,
) -> Iterator[Call]:
    """Yield the calls of a program. `item` is the current item of the enclosing loop.

    `patches` has the results of `app.patched`; missing results are true. `turn` is the number of
    restarts.
    """
    for part in body:
        items, is_certain = [item], is_sure
        match part.kind, part.how:
            case "step", (name, *args):
                yield Call("step", _call(name, args, item), is_sure)
            case "named", (_, name, *args):
                yield Call("named", _call(name, args, item), is_sure)
            case "child" | "send" as kind, (one, *_):
                yield Call(kind, _call(kind, [one], item), is_sure)
            case "receive", (name, timeout):
                is_certain = is_sure and timeout == "None"
                yield Call("receive", call_text("receive", (name,)), is_certain)
            case "loop", (over, *sources):
                items = [_value_of(one) for one in sources]
                if over not in {"each", "mixed"}:
                    for one in items:
                        yield Call("child", call_text("child", (one,)), is_sure)
            case "patched", (name,) if not patches.get(name, True):
                items = []
            case "restart", (times,) if turn < int(times):
                return
            case "race", (how,):
                places = range(len(part.bodies))
                for many in range(1, len(places) + 1):
                    for first in combinations(places, many):
                        yield Call("step", call_text(CHOICE, (first,)), is_sure=False)
                if how == "cancel":
                    yield from _cancellable(part, patches, item)
                    items = []
            case "timeout", _:
                for is_in_time in (True, False):
                    yield Call("step", call_text(CHOICE, (is_in_time,)), is_sure=False)
                yield from _cancellable(part, patches, item)
                items = []
        for one in items:
            for inner in part.bodies:
                yield from calls_of(inner, patches, turn, one, is_sure=is_certain)


def _cancellable(part: Part, patches: Mapping[str, bool], item: Any) -> Iterator[Call]:
    for body in part.bodies:
        for one in calls_of(body, patches, 0, item, is_sure=False):
            yield one._replace(is_cancellable=True)


def _call(name: str, args: list[str], item: Any) -> str:
    return call_text(name, tuple(_value_of(one, item) for one in args))


@cache
def _value_of(source: str, item: Any = None) -> Any:
    if source.startswith("fresh"):
        return 0.5
    return eval(source, {"Item": Item, "ITEM": item})  # noqa: S307 - our own

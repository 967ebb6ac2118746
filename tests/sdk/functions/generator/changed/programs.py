"""Random programs, as trees of parts and as Python code."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from random import Random
from textwrap import indent

Body = tuple["Part", ...]

STEPS = ("pack", "charge", "ship", "decline")  # `decline` raises a final error
OWN = "audit"  # a step that exists only in changed code
CHOICE = "choose"  # a step that records the winner of a race
KINDS = (
    ("'a'", "'b'", "'c'", "'d'"),
    ("4", "5", "6"),
    ("('d', 5)", "('d', 6)", "('e', 5)"),
    ("Item('e', 7)", "Item('e', 8)", "Item('f', 7)"),
)
ITEMS = tuple(one for kind in KINDS for one in kind)
MESSAGES = ("paid", "packed")
FRESH = ("fresh_id()", "fresh_time()", "fresh_token()")


@dataclass(frozen=True)
class Part:
    """A part of a program, such as a step or a loop."""

    kind: str
    how: tuple[str, ...] = ()
    bodies: tuple[Body, ...] = ()


def version_of(body: Body, version: int) -> Body:
    """Return the program before its change (0) or after it (1)."""
    found: list[Part] = []
    for one in body:
        inner = tuple(version_of(each, version) for each in one.bodies)
        if one.kind != "only":
            found.append(Part(one.kind, one.how, inner))
        elif one.how == (str(version),):
            found += inner[0]
    return tuple(found)


def code_of(body: Body, *, is_blocking: bool = False) -> str:
    """Return the Python code of a program, for an app with an event loop or without."""
    body = tuple(_with(one, ITEMS[0]) for one in body)
    code = "async def program(turn):\n" + _indented(body, count(1), "{turn}")
    return code.replace("async ", "").replace("await ", "") if is_blocking else code


def has_tasks(body: Body) -> bool:
    return any(
        one.kind in {"all", "race", "timeout"} or any(map(has_tasks, one.bodies)) for one in body
    )


def _indented(body: Body, numbers: Iterator[int], where: str) -> str:
    lines = [_code(one, numbers, where) for one in body] or ["pass"]
    return indent("\n".join(lines), "    ")


def _tasks(part: Part, numbers: Iterator[int], where: str) -> tuple[str, list[str]]:
    names = [f"part_{next(numbers)}" for _ in part.bodies]
    code = "".join(
        f"async def {name}():\n{_indented(body, numbers, where)}\n"
        for name, body in zip(names, part.bodies, strict=True)
    )
    return code, [f"{one}()" for one in names]


def _code(part: Part, numbers: Iterator[int], where: str) -> str:
    """`where` has the variables of the enclosing loops, which make the names of steps unique."""
    match part.kind, part.how:
        case "step", (call, *args):
            return f"await do({call}, {', '.join(args)})"
        case "named", (name, call, *args):
            return f"await do({call}, {', '.join(args)}, name=f'{name} {where}')"
        case "loop", (over, *items):
            one = f"one_{next(numbers)}"
            body = tuple(_with(each, one) for each in part.bodies[0])
            code = _indented(body, numbers, f"{where} {{{one}}}")
            if over.startswith("keyed"):
                over, items = "completed", [*items, f"key=f'{over} {where}'"]
            how = "async for" if over == "completed" else "for"
            return f"{how} {one} in {over}({', '.join(items)}):\n{code}"
        case "all", (how,):
            code, names = _tasks(part, numbers, where)
            if how == "gather":
                return f"{code}await asyncio.gather({', '.join(names)})"
            tasks = "".join(f"\n    group.create_task({one})" for one in names)
            return f"{code}async with asyncio.TaskGroup() as group:{tasks}"
        case "race", (how,):
            code, names = _tasks(part, numbers, where)
            first = f"first_{next(numbers)}"
            code += f"{first}, others = await race({', '.join(names)}, cancels={how == 'cancel'})\n"
            return f"{code}await do({CHOICE}, {first})\nawait asyncio.gather(*others)"
        case "timeout", (how_long,):
            code, (name,) = _tasks(part, numbers, where)
            return f"{code}await do({CHOICE}, await in_time({name}, {how_long}))"
        case "child", (item, *key):
            run = f"run_{next(numbers)}"
            named = f", key=f'{key[0]} {where}'" if key else ""
            between = "".join(f"{_code(one, numbers, where)}\n" for one in part.bodies[0])
            return f"{run} = await start({item}{named})\n{between}await result({run})"
        case "send", (item, to):
            return f"await send({item}, {to!r})"
        case "receive", (name, timeout):
            code = _indented(part.bodies[0], numbers, where)
            return f"if await receive({name!r}, {timeout}):\n{code}"
        case "restart", (times,):
            return f"if turn < {times}:\n    app.restart(turn + 1)"
        case "sleep", (how_long,):
            return f"await app.sleep({how_long})"
        case "patched", (name,):
            return f"if patched({name!r}):\n{_indented(part.bodies[0], numbers, where)}"
    raise ValueError(part)


def _with(part: Part, item: str) -> Part:
    """Replace `ITEM` in a part of a loop with `item`."""
    how = tuple(item if one == "ITEM" else one for one in part.how)
    if part.kind == "loop":
        return Part(part.kind, how, part.bodies)
    return Part(
        part.kind, how, tuple(tuple(_with(each, item) for each in one) for one in part.bodies)
    )


class Author:
    """Writes programs."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.is_social = random.random() < 0.5  # starts other runs, and exchanges messages
        self.is_hasty = random.random() < 0.4  # has races and timeouts
        self._numbers = count(1)

    def program(self) -> Body:
        body = self.body(0)
        if self.random.random() < 0.2:
            restart = Part("restart", (self.random.choice("12"),))
            place = self.random.randint(0, len(body))
            return (*body[:place], restart, *body[place:])
        return body

    def body(self, depth: int, item: str | None = None, size: int = 4) -> Body:
        return tuple(self.part(depth, item) for _ in range(self.random.randint(1, size)))

    def item(self) -> str:
        return self.random.choice(ITEMS)

    def name(self) -> str:
        """Return a name that is unique in the program."""
        return f"n{next(self._numbers)}"

    def part(self, depth: int, item: str | None = None) -> Part:
        random = self.random
        kinds = ["step"] * 3 + ["named", "sleep"]
        if self.is_social:
            kinds += ["child", "send", "receive", "receive"]
        if depth < 2:
            kinds += ["loop", "loop", "all", "all"]
            kinds += ["race", "race", "timeout"] * self.is_hasty
        kind = random.choice(kinds)
        match kind:
            case "loop":
                over = random.choice(("each", "mixed", *("completed", "keyed") * self.is_social))
                if over == "keyed":
                    over += f" {self.name()}"
                kind = random.choice(KINDS)
                items = random.sample(kind, random.randint(2, len(kind)))
                return Part("loop", (over, *items), (self.body(depth + 1, "ITEM", 2),))
            case "all":
                bodies = (self.body(depth + 1, item, 3) for _ in range(random.randint(2, 3)))
                return Part("all", (random.choice(("gather", "group")),), tuple(bodies))
            case "race":
                how = random.choice(("cancel", "keep"))
                tasks = (self.body(2, item, 2) for _ in range(random.randint(2, 3)))
                return Part("race", (how,), tuple(tasks))
            case "timeout":
                steps = Part("step", (random.choice(STEPS), item or self.item()))
                return Part("timeout", (random.choice(("0", "0.05", "0.1")),), ((steps,) * 3,))
            case "sleep":
                return Part("sleep", (random.choice(("0.1", "60")),))
            case "child":
                key = (self.name(),) if random.random() < 0.5 else ()
                between = (
                    self.body(depth + 1, item, 1) if depth < 2 and random.random() < 0.5 else ()
                )
                return Part("child", (item or self.item(), *key), (between,))
            case "send":
                return Part("send", (item or self.item(), random.choice(("open", "inbox"))))
            case "receive":
                timeout = random.choice(("None", "None", "0", "5", "100"))
                then = self.body(depth + 1, item, 1) if depth < 2 else ()
                return Part("receive", (random.choice(MESSAGES), timeout), (then,))
        args = [item or self.item()]
        if random.random() < 0.2:
            args.append(random.choice(FRESH))
        name = (self.name(),) if kind == "named" else ()
        return Part(kind, (*name, random.choice(STEPS), *args))

"""Programs that change while their run is open.

A part that exists in only one version is wrapped in an `only` part. So one program describes both
versions, and `trials` can remove parts from it.
"""

from collections.abc import Callable, Iterator
from random import Random

from tests.sdk.functions.generator.changed.programs import FRESH, OWN, STEPS, Author, Body, Part

Change = Callable[[Body], Body]


def changed(body: Body, author: Author) -> Body:
    """Change a program in one place."""
    random = author.random
    change = random.choice(
        (_insert, _insert_guarded, _insert_own, _remove, _swap, _rename, _move, _name)
    )
    return change(body, author, random)


def is_allowed(body: Body) -> bool:
    """Whether open runs must fit the changed program.

    Runs of a program with a race or a timeout need not fit, as these may end differently after
    the change.
    """
    for one in _parts(body):
        if one.kind in {"race", "timeout"}:
            return False
        if one.kind == "only":
            inner = one.bodies[0]
            is_guarded = all(each.kind == "patched" or _is_own(each) for each in inner)
            if one.how != ("1",) or not is_guarded:
                return False
    return True


def names_part_of_a_set(body: Body) -> bool:
    """Whether the change gives a name to one step in a loop over a set.

    A run may then fit neither version. docs/deployments.md states this limit.
    """
    loops = [one for one in _parts(body) if one.kind == "loop" and one.how[0] == "mixed"]
    changes = [one for loop in loops for one in _parts(loop.bodies[0]) if one.kind == "only"]
    return [one.bodies[0][0].kind for one in changes] == ["step", "named"]


def _is_own(part: Part) -> bool:
    return part.kind == "named" and part.how[1] == OWN


def _parts(body: Body) -> Iterator[Part]:
    for one in body:
        yield one
        for each in one.bodies:
            yield from _parts(each)


def _only(version: int, *parts: Part) -> Part:
    return Part("only", (str(version),), (parts,))


def _somewhere(body: Body, change: Change, random: Random, *, loops: bool = True) -> Body:
    """Change a program, or a loop or task in it."""
    inner = [
        (place, n)
        for place, one in enumerate(body)
        for n in range(len(one.bodies))
        if loops or one.kind != "loop"
    ]
    if not inner or random.random() < 0.4:
        return change(body)
    place, n = random.choice(inner)
    part = body[place]
    bodies = (
        *part.bodies[:n],
        _somewhere(part.bodies[n], change, random, loops=loops),
        *part.bodies[n + 1 :],
    )
    return (*body[:place], Part(part.kind, part.how, bodies), *body[place + 1 :])


def _add(body: Body, part: Part, random: Random, *, loops: bool = True) -> Body:
    def add(found: Body) -> Body:
        place = random.randint(0, len(found))
        return (*found[:place], _only(1, part), *found[place:])

    return _somewhere(body, add, random, loops=loops)


def _insert(body: Body, author: Author, random: Random) -> Body:
    return _add(body, author.part(2), random)


def _insert_guarded(body: Body, author: Author, random: Random) -> Body:
    return _add(body, Part("patched", (author.name(),), (author.body(1, size=2),)), random)


def _insert_own(body: Body, author: Author, random: Random) -> Body:
    return _add(body, Part("named", (author.name(), OWN, author.item())), random)


def _replace(
    body: Body,
    replace: Callable[[Part], tuple[Part, ...]],
    random: Random,
    *,
    loops: bool = True,
) -> Body:
    """Replace a random part."""

    def change(found: Body) -> Body:
        if not found:
            return found
        place = random.randrange(len(found))
        return (*found[:place], *replace(found[place]), *found[place + 1 :])

    return _somewhere(body, change, random, loops=loops)


def _remove(body: Body, _: Author, random: Random) -> Body:
    return _replace(body, lambda one: (_only(0, one),), random)


def _move(body: Body, _: Author, random: Random) -> Body:
    """Move a part to another task, but not into or out of a loop, where steps have other names."""
    moved: list[Part] = []

    def take(one: Part) -> tuple[Part, ...]:
        moved.append(one)
        return (_only(0, one),)

    body = _replace(body, take, random, loops=False)
    return _add(body, moved[0], random, loops=False) if moved else body


def _swap(body: Body, _: Author, random: Random) -> Body:
    def change(found: Body) -> Body:
        if len(found) < 2:
            return found
        place = random.randrange(len(found) - 1)
        first, second = found[place : place + 2]
        return (*found[:place], _only(0, first), second, _only(1, first), *found[place + 2 :])

    return _somewhere(body, change, random)


def _rename(body: Body, author: Author, random: Random) -> Body:
    """Let a step call another function. If the step has a name, the name changes, too."""

    def rename(one: Part) -> tuple[Part, ...]:
        name = (author.name(),) if one.kind == "named" else ()
        if one.kind not in {"step", "named"}:
            return (one,)
        call, *args = one.how[len(name) :]
        other = random.choice([each for each in STEPS if each != call])
        return _only(0, one), _only(1, Part(one.kind, (*name, other, *args)))

    return _replace(body, rename, random)


def _name(body: Body, author: Author, random: Random) -> Body:
    """Give a step a name.

    Skips steps whose arguments are new in each attempt. Runs do not compare such arguments, so a
    run might fit neither version.
    """

    def name(one: Part) -> tuple[Part, ...]:
        if one.kind != "step" or not {*one.how}.isdisjoint(FRESH):
            return (one,)
        return _only(0, one), _only(1, Part("named", (author.name(), *one.how)))

    return _replace(body, name, random)

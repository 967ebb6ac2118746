"""Run a program in random weather, and compare its effects with the model."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from random import Random

from tests.sdk.functions.generator.changed.changes import changed, is_allowed, names_part_of_a_set
from tests.sdk.functions.generator.changed.model import Call, calls_of
from tests.sdk.functions.generator.changed.programs import (
    Author,
    Body,
    Part,
    code_of,
    has_tasks,
    version_of,
)
from tests.sdk.functions.generator.changed.runs import Runs
from tests.sdk.functions.generator.clock import Wrong
from tests.sdk.functions.generator.stage import Weather, deaths_of


def weather_of(random: Random) -> Weather:
    stops = random.choice((0, 0, 0.1, 0.5))
    return Weather(
        stops=lambda: random.random() < stops,
        deaths=deaths_of(random),
        stored=random.randrange,
        answer_ms=lambda: random.choice((0, 0, 1, 10)),
        announce_ms=lambda: random.choice((0, 0, 1, 10)),
        is_old=random.random() < 0.2,
    )


def versions_of(random: Random, *, is_steady: bool) -> Callable[[int], int]:
    """Decide which version the workers have, by the number of writes so far."""
    at = random.randint(1, 12)
    if not is_steady and random.random() < 0.4:  # some workers still have the old version
        return lambda number: int(number >= at and random.random() < 0.5)
    return lambda number: int(number >= at)


def program_of(seed: int) -> Body:
    author = Author(Random(seed))
    body = author.program()
    # A restart deletes the run's records, so no record could conflict with a changed program.
    begins_anew = any(one.kind == "restart" for one in body)
    return changed(body, author) if not begins_anew and author.random.random() < 0.6 else body


def check(seed: int) -> str:
    return attempt(program_of(seed), seed)


def attempt(body: Body, luck: int) -> str:
    """Run a program with the seed `luck`. Returns how it was checked, or raises `Wrong`."""
    versions = [version_of(body, one) for one in (0, 1)]
    is_changed = versions[0] != versions[1]
    calls = [[each for turn in range(3) for each in calls_of(one, {}, turn)] for one in versions]
    random = Random(luck)
    is_steady = is_changed and is_allowed(body) and random.random() < 0.7
    is_blocking = not has_tasks(body) and random.random() < 0.5
    runs = Runs(
        [code_of(one, is_blocking=is_blocking) for one in versions],
        random,
        weather_of(random),
        versions_of(random, is_steady=is_steady),
        Counter(one.text.split("'")[1] for one in chain(*calls) if one.kind == "receive"),
        is_steady=is_steady,
        is_blocking=is_blocking,
    )
    # Which step changes a dict first must not depend on the code, on a race or on a set.
    code = code_of(versions[0])
    if not is_changed and not any(one in code for one in ("mixed(", "race(", "in_time(")):
        runs.has_baskets = random.random() < 0.5
    if any(map(is_unclear, calls)):
        with suppress(Wrong):  # refusing the run may be correct
            runs.run()
        return "may be refused, so their calls were not counted"
    try:
        runs.run()
    except Wrong:
        if runs.fits_no_worker and names_part_of_a_set(body):
            return "fit neither version, because only a part of a loop over a set got a name"
        raise
    own, other = [], []
    for turn, one in enumerate(runs.turns):
        own += calls_of(versions[one.version], one.patches, turn)
        if is_changed:
            other += calls_of(versions[1 - one.version], {}, turn)
    _compare(runs, own, other)
    return "made each call once"


def is_unclear(calls: list[Call]) -> bool:
    """Whether a program makes the same call with a name and without one."""
    plain = {one.text for one in calls if one.kind == "step"}
    return any(one.text in plain for one in calls if one.kind == "named")


def _compare(runs: Runs, calls: list[Call], others: list[Call]) -> None:
    """Compare the effects with `calls`, the calls of the version that finished the run.

    `others` are the calls of the other version.
    """
    least = Counter(one.text for one in calls if one.is_sure)
    most = Counter(one.text for one in calls)
    other = Counter(one.text for one in others)
    done = runs.effects | runs.children
    answers = set().union(*(one.answers for one in runs.turns))
    answered = Counter(done.get(one) or runs.posted[one] for one in answers) + runs.sent
    for one in answered | most:
        extra = max(other[one] - least[one], 0) if one.startswith("send(") else 0
        if not least[one] <= answered[one] <= most[one] + extra:
            raise Wrong(f"the number of results of {one} is {answered[one]}, not {most[one]}")
    cancellable = {one.text for one in calls if one.is_cancellable}
    left = {one for one in done.keys() - answers if done[one] not in cancellable}
    journal = b"".join(runs.session.journal).decode()
    recorded = Counter(done[one] for one in left if f'"{one}"' in journal)
    for one, times in recorded.items():
        if times > other[one] - least[one]:
            raise Wrong(f"{one} was done again after it was recorded")
    for one in left:
        if not other[done[one]]:
            raise Wrong(f"{done[one]} was done again with another key")


def explained(seed: int) -> str:
    """Describe the smallest program that fails as that of the seed does."""
    body, luck, why = _smallest(program_of(seed), seed)
    codes = dict.fromkeys(code_of(version_of(body, one)) for one in (0, 1))
    return f"smallest failure, with luck={luck}: {why}\n" + "\nand changed:\n".join(codes)


def _smallest(body: Body, luck: int) -> tuple[Body, int, str]:
    """Remove parts of a program while it still fails in the same way."""
    why = _why(body, luck)
    kind = _kind(why)
    is_smaller = True
    while is_smaller:
        is_smaller = False
        for one in _smaller(body):
            for other in (luck, *range(30)):
                found = _why(one, other)
                if found and _kind(found) == kind:
                    body, luck, why, is_smaller = one, other, found, True
                    break
            if is_smaller:
                break
    return body, luck, why


def _why(body: Body, luck: int) -> str:
    try:
        attempt(body, luck)
    except Wrong as error:
        return str(error)
    return ""


def _kind(why: str) -> str:
    """The error message without the call, to compare failures."""
    return " ".join(one for one in why.split() if one.isalpha())


def _smaller(body: Body) -> Iterator[Body]:
    for place, part in enumerate(body):
        before, after = body[:place], body[place + 1 :]
        yield before + after
        if part.kind != "loop":
            for one in part.bodies:
                yield (*before, *one, *after)
        if part.kind == "loop" and len(part.how) > 3:
            for number in range(1, len(part.how)):
                how = part.how[:number] + part.how[number + 1 :]
                yield (*before, Part(part.kind, how, part.bodies), *after)
        for number, inner in enumerate(part.bodies):
            left, right = part.bodies[:number], part.bodies[number + 1 :]
            if len(part.bodies) > 2:
                yield (*before, Part(part.kind, part.how, left + right), *after)
            for one in _smaller(inner):
                yield (*before, Part(part.kind, part.how, (*left, one, *right)), *after)

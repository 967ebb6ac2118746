"""Run a script in random weather, and compare the run with plain asyncio."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random

from tests.sdk.functions.generator.clock import BEGIN_MS, Wrong
from tests.sdk.functions.generator.oracle.durable import Durable
from tests.sdk.functions.generator.oracle.plain import Plain
from tests.sdk.functions.generator.oracle.scripts import Part, Script, script_of
from tests.sdk.functions.generator.stage import Weather, deaths_of


def is_rough(seed: int) -> bool:
    """Whether the seed has weather in which several orders of events are right."""
    return seed % 4 == 3


def script_for(seed: int) -> Script:
    random = Random(seed)
    return script_of(random, has_ties=is_rough(seed) and random.random() < 0.5)


def _weather_of(random: Random, scale_ms: int, *, is_rough: bool) -> Weather:
    def up_to(*limits_ms: int) -> Callable[[], int]:
        limit_ms = random.choice(limits_ms)
        return lambda: random.randint(0, limit_ms) if random.random() < 0.6 else 0

    weather = Weather(
        deaths=deaths_of(random),
        late_ms=up_to(0, scale_ms // 10, scale_ms, 5 * scale_ms),
        answer_ms=up_to(0, 10, 10, scale_ms // 5),
        announce_ms=up_to(0, 0, scale_ms // 5),
        retry_ms=random.randint(scale_ms // 4, scale_ms),
    )
    if not is_rough:
        return weather
    skew_ms = random.choice((0, 900))
    return replace(
        weather,
        stored=random.randrange,
        skew_ms=lambda: random.randint(-skew_ms, skew_ms),
        is_old=random.random() < 0.5 and scale_ms <= 100_000,
    )


def _run_of(script: Script, seed: int) -> Durable:
    random = Random(f"weather {seed}")
    weather = _weather_of(random, script.scale_ms, is_rough=is_rough(seed))
    return Durable(script, random, weather, random.choice((0, 0, 0.5)))


def check(seed: int) -> str:
    return attempt(script_for(seed), seed)


def attempt(script: Script, seed: int) -> str:
    """Run a script. Returns how it was checked, or raises `Wrong`."""
    run = _run_of(script, seed)
    run.run()
    if is_rough(seed):
        return "kept the invariants in rough weather"
    if script.cancel_ms is not None and not (run.session.journal or run.begun_ms):
        return "was cancelled before it began"
    plain = Plain(run)
    try:
        plain.compare()
    except Wrong:
        if plain.has_ties:
            return "differed from plain asyncio, but had two events at the same time"
        if run.has_renewed_timeout:
            return "differed from plain asyncio, since a timeout began anew after a failure"
        raise
    return "did the same as plain asyncio"


def explained(seed: int) -> str:
    """Find a smaller script that fails, and describe its run."""
    script = script_for(seed)
    while found := next(_failing(script, seed), None):
        script, seed = found
    run = _run_of(script, seed)
    lines = [str(script)]
    try:
        run.run()
        Plain(run).compare()
    except Wrong as error:
        lines.insert(0, f"smallest failure, with the weather of seed {seed}: {error}")
    lines += [f"{n}. {at - BEGIN_MS} ms: {text}" for n, (text, at) in enumerate(run.diary.notes)]
    return "\n".join([*lines, *(one.decode() for one in run.session.journal)])


def _failing(script: Script, seed: int) -> Iterator[tuple[Script, int]]:
    """Yield smaller scripts that fail, each with a seed for its weather."""
    smaller = [replace(script, undo=one) for one in _smaller(script.undo)]
    for place, turn in enumerate(script.turns):
        before, after = script.turns[:place], script.turns[place + 1 :]
        smaller += [replace(script, turns=(*before, one, *after)) for one in _smaller(turn)]
    for other in range(seed, seed + 20, 4):
        for one in smaller:
            try:
                attempt(one, other)
            except Wrong:
                yield one, other


def _smaller(block: Part) -> Iterator[Part]:
    for place, part in enumerate(block.parts):
        before, after = block.parts[:place], block.parts[place + 1 :]
        if block.kind == "each" or len(block.parts) > 1:
            yield replace(block, parts=(*before, *after))
        for one in (*part.parts, *_smaller(part)):
            yield replace(block, parts=(*before, one, *after))

"""A value arrives equal and with its type, or is refused before it is stored, in linear time."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

import pytest

from ritornello.values.data import PayloadType
from ritornello.values.encoding import check_kind, decode, encode, type_of_answer
from tests.sdk.values.generator import Generator, described
from tests.suite.tiers import slow_except


def calls_in(work: Callable[[], object]) -> int:
    """Count the calls of Python and C functions. Unlike time, this does not depend on load."""
    calls = 0

    def note(*_: object) -> None:
        nonlocal calls
        calls += 1

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        work()
    finally:
        sys.setprofile(before)
    return calls


def cost_of(payload: PayloadType, value: object) -> int:
    payload.read(payload.write(value))  # fills the caches
    return calls_in(lambda: payload.read(payload.write(value)))


@pytest.mark.parametrize("seed", slow_except(range(200), *range(40)))
def test_a_value_arrives_unchanged_or_is_refused(seed: int) -> None:
    check_values(Generator(seed), depth=1 + seed % 4)


@pytest.mark.parametrize("seed", slow_except([*range(150), 706, 893, 1173], *range(30)))
def test_a_small_lossy_value_arrives_unchanged_or_is_refused(seed: int) -> None:
    """In a large type, the refusal of one part would hide the loss of another."""
    check_values(Generator(seed, lossy_share=0.5), depth=1)


def check_values(generator: Generator, depth: int) -> None:
    kind, make = generator.typed(depth)
    for _ in range(4):
        value = make()
        try:
            payload = PayloadType(kind, "ship")
            chunk = payload.write(value)
        except TypeError:
            if not generator.is_doubtful:
                raise
        else:
            assert described(payload.read(chunk)) == described(value)


@pytest.mark.parametrize("seed", slow_except(range(100), *range(20)))
def test_a_result_of_a_step_arrives_unchanged_or_is_refused(seed: int) -> None:
    generator = Generator(seed)
    kind, make = generator.typed(depth=1 + seed % 2)
    value = make()

    def step(_connection: ForTypeCheckers) -> kind: ...  # noqa: F821

    try:
        check_kind(found := type_of_answer(step), "it")
        encoded = encode(value, found, "it")
    except TypeError:
        if not generator.is_doubtful:
            raise
    else:
        assert described(decode(encoded, found, "it")) == described(value)


@pytest.mark.parametrize("seed", range(20))
def test_the_cost_is_linear_in_the_length(seed: int) -> None:
    while True:
        generator = Generator(seed)
        kind, make = generator.typed(depth=3)
        if not generator.is_doubtful:
            break
        seed += 1000
    payload, value = PayloadType(list[kind], "ship"), make()
    assert cost_of(payload, [value] * 40) <= 4.1 * cost_of(payload, [value] * 10)


@dataclass
class Number:
    value: int
    op: Literal["number"] = "number"


@dataclass(eq=False)  # so the producer must compare field by field
class Add:
    operands: list[Term]
    op: Literal["add"] = "add"


@dataclass
class Multiply:
    operands: list[Term]
    op: Literal["multiply"] = "multiply"


Term = Add | Multiply | Number


def test_the_cost_is_linear_in_the_depth_although_each_tag_comes_last() -> None:
    def nested(depth: int) -> Any:
        return Number(1) if depth == 0 else (Add, Multiply)[depth % 2]([nested(depth - 1)])

    payload = PayloadType(Term, "filter")
    assert cost_of(payload, nested(12)) <= 3.1 * cost_of(payload, nested(4))
    assert cost_of(payload, nested(48)) <= 4.1 * cost_of(payload, nested(12))

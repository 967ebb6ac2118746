"""Finds the variables that a function may still read. They are called *live*.

This reads the bytecode, which has all paths, also those through `except` and `finally`.
"""

import dis
from collections import defaultdict
from collections.abc import Iterable
from itertools import dropwhile, pairwise
from types import CodeType

_ENDS = (
    "RETURN_VALUE",
    "RETURN_CONST",
    "RAISE_VARARGS",
    "RERAISE",
    "JUMP_FORWARD",
    "JUMP_BACKWARD",
)
# Instructions that may come between a call and the assignment of its result
_PASSES_RESULT = (
    "CALL",
    "YIELD_VALUE",
    "RESUME",
    "JUMP_BACKWARD_NO",
    "END_SEND",
    "NOT_TAKEN",  # in `async for`, from Python 3.14 on
    "UNPACK",
    "EXTENDED",
)
_OF_VARIABLES = frozenset((*dis.haslocal, *dis.hasfree))


def live_after(code: CodeType, offset: int) -> set[str]:
    """The live variables after the call or `await` at this offset, except for its targets."""
    instructions = [*dis.get_instructions(code)]
    following = [one for one in instructions if one.offset > offset]
    live = _live_by_offset(code, instructions)[following[0].offset]
    # An inner function reads its free variables whenever it is called.
    for inner in reversed(code.co_consts):
        if isinstance(inner, CodeType) and inner.co_name in live:
            live.update(inner.co_freevars)
    # A handler sees the earlier value of a target, but only if the operation has no result.
    return live - _targets_in(following) - _owners_of_target(following)


def loop_variables_at(code: CodeType, offset: int) -> set[str]:
    """The variables of the `for` loops around this offset."""
    instructions = [*dis.get_instructions(code)]
    sources = _sources_of(code, instructions)
    after = next(one.offset for one in instructions if one.offset > offset)
    found: set[str] = set()
    for place, one in enumerate(instructions):
        if one.opname in {"FOR_ITER", "GET_ANEXT"} and after in _body_of(one.offset, sources):
            rest: Iterable[dis.Instruction] = instructions[place + 1 :]
            if one.opname == "GET_ANEXT":
                rest = dropwhile(lambda each: each.opname != "YIELD_VALUE", rest)
            found |= _targets_in(rest)
    return found


def _body_of(head: int, sources: dict[int, list[int]]) -> set[int]:
    """The offsets that lead back to the head of a loop. Handlers may be far behind it."""
    found: set[int] = set()
    left = [head, head - 2]  # a long loop begins with EXTENDED_ARG
    while left:
        new = {one for one in sources[left.pop()] if one > head} - found
        found |= new
        left += new
    return found


def _targets_in(following: Iterable[dis.Instruction]) -> set[str]:
    """The variables that get the result of the previous instruction."""
    found: set[str] = set()
    for one in following:
        reads, writes = _uses_of(one)
        found |= writes
        if reads or not (writes or one.opname.startswith(_PASSES_RESULT)):
            break
    return found


def _owners_of_target(following: list[dis.Instruction]) -> set[str]:
    """The variables in a target such as `orders[0]` or `state.order`."""
    found: set[str] = set()
    for one in following:
        if not one.opname.startswith((*_PASSES_RESULT, "LOAD")):
            return found if one.opname in {"STORE_ATTR", "STORE_SUBSCR"} else set()
        found |= _uses_of(one)[0]
    return set()


def _live_by_offset(code: CodeType, instructions: list[dis.Instruction]) -> dict[int, set[str]]:
    """Carry each read backwards along all paths, until it meets a write."""
    sources = _sources_of(code, instructions)
    uses = {one.offset: _uses_of(one) for one in instructions}
    live = {offset: set(reads) for offset, (reads, _) in uses.items()}
    left = [*live]
    while left:
        offset = left.pop()
        for source in sources[offset]:
            if new := live[offset] - uses[source][1] - live[source]:
                live[source] |= new
                left.append(source)
    return live


def _sources_of(code: CodeType, instructions: list[dis.Instruction]) -> dict[int, list[int]]:
    """For each offset, the instructions that can come just before it."""
    sources = defaultdict(list)
    for one, after in pairwise(instructions):
        if not one.opname.startswith(_ENDS):
            sources[after.offset].append(one.offset)
    for one in instructions:
        if one.opcode in dis.hasjrel:
            sources[one.argval].append(one.offset)
    for block in vars(dis.Bytecode(code))["exception_entries"]:
        covered = range(block.start, block.end)
        sources[block.target] += [one.offset for one in instructions if one.offset in covered]
    return sources


def _uses_of(instruction: dis.Instruction) -> tuple[set[str], set[str]]:
    """An instruction's reads and writes, as names of variables."""
    name, argument = instruction.opname, instruction.argval
    if instruction.opcode not in _OF_VARIABLES or name in {"MAKE_CELL", "LOAD_FAST_AND_CLEAR"}:
        return set(), set()
    if name == "STORE_FAST_LOAD_FAST":
        return {argument[1]} - {argument[0]}, {argument[0]}
    variables = {argument} if isinstance(argument, str) else set(argument)
    return (variables, set()) if name.startswith("LOAD") else (set(), variables)

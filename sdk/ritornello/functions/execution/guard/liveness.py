"""Finds the variables that a function may still read. They are called *live*.

This reads the bytecode, which has all paths, also those through `except` and `finally`.
"""

import dis
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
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
    "NOT_TAKEN",  # `async for` has this
    "UNPACK",
    "EXTENDED",
)
_OF_VARIABLES = frozenset((*dis.haslocal, *dis.hasfree))


class Flow:
    """The paths through a function. It is read once, in linear time, for all of its operations."""

    def __init__(self, code: CodeType) -> None:
        self._instructions = [*dis.get_instructions(code)]
        self._offsets = [instruction.offset for instruction in self._instructions]
        self._inner = [inner for inner in reversed(code.co_consts) if isinstance(inner, CodeType)]

        # A set of variables is a number, with one bit for each.
        names = dict.fromkeys((*code.co_varnames, *code.co_cellvars, *code.co_freevars))
        self._bits = {name: 1 << position for position, name in enumerate(names)}

        sources = _sources_of(code, self._instructions)
        self._live = self._live_by_offset(sources)
        self._of_loops = self._loop_variables_by_offset(sources)

    def live_after(self, offset: int) -> set[str]:
        """The live variables after the call or `await` at this offset, except for its targets."""
        live_bits = self._live[next(self._after(offset)).offset]
        live = {name for name, bit in self._bits.items() if bit & live_bits}
        # An inner function reads its free variables whenever it is called.
        for inner in self._inner:
            if inner.co_name in live:
                live.update(inner.co_freevars)
        # A handler sees the earlier value of a target, but only if the operation has no result.
        return live - _targets_in(self._after(offset)) - _owners_of_target(self._after(offset))

    def loop_variables_at(self, offset: int) -> frozenset[str]:
        """The variables of the `for` loops around this offset."""
        return self._of_loops.get(next(self._after(offset)).offset, frozenset())

    def _after(self, offset: int) -> Iterator[dis.Instruction]:
        for position in range(bisect_right(self._offsets, offset), len(self._offsets)):
            yield self._instructions[position]

    def _live_by_offset(self, sources: dict[int, list[int]]) -> dict[int, int]:
        """Carry each read backwards along all paths, until it meets a write."""
        live = {}
        written = {}
        for instruction in self._instructions:
            reads, writes = _uses_of(instruction)
            live[instruction.offset] = sum(self._bits[name] for name in reads)
            written[instruction.offset] = sum(self._bits[name] for name in writes)

        # In this order, only nested loops need further rounds. The length of the code does not.
        order = _backwards(self._offsets, sources)
        before = None
        while live != before:
            before = live.copy()
            for offset in order:
                for source in sources[offset]:
                    live[source] |= live[offset] & ~written[source]
        return live

    def _loop_variables_by_offset(self, sources: dict[int, list[int]]) -> dict[int, frozenset[str]]:
        variables: dict[int, frozenset[str]] = defaultdict(frozenset)
        for head in self._instructions:
            if head.opname not in {"FOR_ITER", "GET_ANEXT"}:
                continue
            rest = self._after(head.offset)
            if head.opname == "GET_ANEXT":
                rest = dropwhile(lambda instruction: instruction.opname != "YIELD_VALUE", rest)
            targets = _targets_in(rest)
            for offset in _body_of(head.offset, sources):
                variables[offset] |= targets
        return variables


def _backwards(offsets: list[int], sources: dict[int, list[int]]) -> list[int]:
    """Sort offsets so that each comes before its sources, except where they form a loop.

    The order of the bytecode would not do, because handlers are at its end and jump back.
    """
    finished = []
    seen = set()
    left = [(offset, False) for offset in offsets]
    while left:
        offset, has_sources_finished = left.pop()
        if has_sources_finished:
            finished.append(offset)
        elif offset not in seen:
            seen.add(offset)
            left.append((offset, True))
            left += [(source, False) for source in sources[offset]]
    return finished[::-1]


def _body_of(head: int, sources: dict[int, list[int]]) -> set[int]:
    """The offsets that lead back to the head of a loop. Handlers may be far behind it."""
    body: set[int] = set()
    left = [head, head - 2]  # a long loop begins with EXTENDED_ARG
    while left:
        new = {source for source in sources[left.pop()] if source > head} - body
        body |= new
        left += new
    return body


def _targets_in(following: Iterable[dis.Instruction]) -> set[str]:
    """The variables that get the result of the previous instruction."""
    targets: set[str] = set()
    for instruction in following:
        reads, writes = _uses_of(instruction)
        targets |= writes
        if reads or not (writes or instruction.opname.startswith(_PASSES_RESULT)):
            break
    return targets


def _owners_of_target(following: Iterable[dis.Instruction]) -> set[str]:
    """The variables in a target such as `orders[0]` or `state.order`."""
    owners: set[str] = set()
    for instruction in following:
        if not instruction.opname.startswith((*_PASSES_RESULT, "LOAD")):
            return owners if instruction.opname in {"STORE_ATTR", "STORE_SUBSCR"} else set()
        owners |= _uses_of(instruction)[0]
    return set()


def _sources_of(code: CodeType, instructions: list[dis.Instruction]) -> dict[int, list[int]]:
    """For each offset, the instructions that can come just before it."""
    sources = defaultdict(list)
    for instruction, after in pairwise(instructions):
        if not instruction.opname.startswith(_ENDS):
            sources[after.offset].append(instruction.offset)
    for instruction in instructions:
        if instruction.opcode in dis.hasjrel:
            sources[instruction.argval].append(instruction.offset)

    offsets = {instruction.offset for instruction in instructions}
    for block in vars(dis.Bytecode(code))["exception_entries"]:
        sources[block.target] += offsets.intersection(range(block.start, block.end))
    return sources


def _uses_of(instruction: dis.Instruction) -> tuple[set[str], set[str]]:
    """An instruction's reads and writes, as names of variables."""
    name = instruction.opname
    argument = instruction.argval
    if instruction.opcode not in _OF_VARIABLES or name in {"MAKE_CELL", "LOAD_FAST_AND_CLEAR"}:
        return set(), set()
    if name == "STORE_FAST_LOAD_FAST":
        return {argument[1]} - {argument[0]}, {argument[0]}
    variables = {argument} if isinstance(argument, str) else set(argument)
    return (variables, set()) if name.startswith("LOAD") else (set(), variables)

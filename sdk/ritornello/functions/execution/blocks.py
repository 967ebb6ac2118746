"""Finds the `try` blocks and loops of a function in its bytecode, so no source file is needed.

CPython compiles a `finally` block at least twice: into the handler for errors, and into each normal
way out of the `try`. So an instruction is in such a block if it has a twin, with the same position
in the source, that is inside of more or fewer handlers.
"""

import dis
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise
from types import CodeType

_MAPS = ("map", "starmap")  # these loop without a frame, in the call that consumes them
_JUMPS = frozenset(dis.hasjrel)
_NEVER_GO_ON = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_VALUE", "RETURN_CONST", "RAISE", "RERAISE")


class Blocks:
    """The blocks of one function. The methods take the offset of a frame."""

    def __init__(self, code: CodeType) -> None:
        bytecode = dis.Bytecode(code)
        instructions = [*bytecode]
        self._next = {first.offset: second.offset for first, second in pairwise(instructions)}
        # A frame's offset may point into the cache entries that follow its instruction.
        self._instructions = {
            offset: instruction
            for instruction in instructions
            for offset in range(
                instruction.offset, self._next.get(instruction.offset, len(code.co_code)), 2
            )
        }

        self._error_targets: dict[int, int] = {
            offset: entry.target
            for entry in bytecode.exception_entries  # type: ignore[attr-defined] # not in typeshed
            for offset in range(entry.start, entry.end, 2)
        }
        # The first instruction of each handler, and whether the handler is that of a `with`
        self._handlers = {
            first.offset: second.opname == "WITH_EXCEPT_START"
            for first, second in pairwise(instructions)
            if first.opname == "PUSH_EXC_INFO"
        }
        # An error inside of a handler goes to code that restores the previous error.
        self._handler_exits = {
            self._error_targets[start] for start, is_with in self._handlers.items() if not is_with
        }

        depths: defaultdict[object, list[int]] = defaultdict(list)
        for instruction in instructions:
            depths[_twins_key(instruction)].append(self._depth_at(instruction.offset))
        self._in_finally = {
            offset
            for offset, instruction in self._instructions.items()
            if len(set(depths[_twins_key(instruction)])) > 1
        }
        # A loop inside of a `finally` block has only such lines. One around it also has the `try`.
        self._twin_lines = {None} | {
            self._line_at(instruction.offset)
            for instruction in instructions
            if len(depths[_twins_key(instruction)]) > 1
        }
        self._map_lines = {
            self._line_at(load.offset) for load in instructions if load.argval in _MAPS
        }

    def is_in_finally(self, offset: int) -> bool:
        return offset in self._in_finally

    def is_in_try(self, offset: int) -> bool:
        """Whether an `except`, a `finally` or a `with` would see an error."""
        return any(target in self._handlers for target in self._way_of_error(offset))

    def may_repeat(self, offset: int, *, within_finally: bool = False) -> bool:
        """Whether the instruction is in a loop; with `within_finally`, in one inside the block."""
        if self._line_at(offset) in self._map_lines:
            return True
        start = self._instructions[offset].offset
        pending = [start]
        reached: set[int] = set()
        while pending and start not in reached:
            for target in self._successors(pending.pop()):
                stays = not within_finally or self._line_at(target) in self._twin_lines
                if stays and target not in reached:
                    reached.add(target)
                    pending.append(target)
        return start in reached

    def _successors(self, offset: int) -> Iterator[int]:
        instruction = self._instructions[offset]
        if not instruction.opname.startswith(_NEVER_GO_ON) and offset in self._next:
            yield self._next[offset]
        # An `await` jumps back to its own `SEND`, which is no loop of the function.
        if instruction.opcode in _JUMPS and self._instructions[instruction.argval].opname != "SEND":
            yield instruction.argval
        if offset in self._error_targets:
            yield self._error_targets[offset]

    def _line_at(self, offset: int) -> int | None:
        positions = self._instructions[offset].positions
        return None if positions is None else positions.lineno

    def _way_of_error(self, offset: int) -> Iterator[int]:
        """Where an error goes, one target after the other, if nothing catches it."""
        while offset in self._error_targets:
            offset = self._error_targets[offset]
            yield offset

    def _depth_at(self, offset: int) -> int:
        """How many handlers contain this offset. An error leaves these without entering them."""
        return sum(
            target in self._handler_exits and before not in self._handlers
            for before, target in pairwise((None, *self._way_of_error(offset)))
        )


@lru_cache(maxsize=1024)
def blocks_of(code: CodeType) -> Blocks:
    return Blocks(code)


def _twins_key(instruction: dis.Instruction) -> object:
    return instruction.opname, instruction.positions

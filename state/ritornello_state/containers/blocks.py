"""Short byte strings by id, with little memory for each.

An entry of a dict and a `bytes` object need 100 bytes together, besides the data. So sixteen
neighbouring ids share one entry and one `bytes`, called a *block*. A block has the sizes of its
sixteen values, and then the values. The size 0 means that the id has no value.

Each change builds a new block. So a removed value leaves nothing behind in its neighbours' block.
"""

from collections.abc import Iterator
from itertools import chain, starmap
from typing import Final

from ritornello_state.containers.sharded_dict import ShardedDict

_SLOT_BITS: Final = 4
_SLOTS: Final = 1 << _SLOT_BITS
_SLOT_MASK: Final = _SLOTS - 1
_HEAD_BYTES: Final = 2 * _SLOTS
_EMPTY: Final = bytes(_HEAD_BYTES)


class Blocks:
    """Values of 1 to 65,535 bytes, by id."""

    __slots__ = ("_blocks", "size")

    def __init__(self) -> None:
        # By `id >> _SLOT_BITS`; none is `_EMPTY`
        self._blocks: ShardedDict[int, bytes] = ShardedDict()
        self.size = 0

    def __contains__(self, value_id: int) -> bool:
        block = self._blocks.get(value_id >> _SLOT_BITS)
        return block is not None and _size_at(block, value_id & _SLOT_MASK) > 0

    @property
    def parts(self) -> list[dict[int, bytes]]:
        return self._blocks.parts

    def get(self, value_id: int) -> bytes | None:
        block = self._blocks.get(value_id >> _SLOT_BITS)
        if block is None:
            return None
        slot = value_id & _SLOT_MASK
        size = _size_at(block, slot)
        if not size:
            return None
        start = _start_of(block, slot)
        return block[start : start + size]

    def put(self, value_id: int, value: bytes) -> None:
        if not self._swap(value_id, value):
            self.size += 1

    def pop(self, value_id: int) -> bytes | None:
        """Remove a value, and return it. Returns None if it is missing."""
        if value_id not in self:
            return None
        self.size -= 1
        return self._swap(value_id, b"")

    def _swap(self, value_id: int, value: bytes) -> bytes:
        """Replace a value, and return the previous one. An empty value stands for none."""
        number = value_id >> _SLOT_BITS
        slot = value_id & _SLOT_MASK
        block = self._blocks.get(number) or _EMPTY
        start = _start_of(block, slot)
        end = start + _size_at(block, slot)

        size = len(value).to_bytes(2, "big")
        changed = b"".join(
            [block[: 2 * slot], size, block[2 * slot + 2 : start], value, block[end:]]
        )
        if len(changed) == _HEAD_BYTES:
            self._blocks.pop(number)
        else:
            self._blocks.put(number, changed)
        return block[start:end]

    def add_all(self, ids: list[int], values: list[bytes]) -> int | None:
        """Add new ids. If one is not new, returns it, and leaves the table unusable."""
        position = 0
        while position < len(ids):
            # Build a block only once for all the neighbours that follow each other in `ids`.
            number = ids[position] >> _SLOT_BITS
            block = self._blocks.get(number)
            slots = [b""] * _SLOTS if block is None else _split(block)
            while position < len(ids) and ids[position] >> _SLOT_BITS == number:
                slot = ids[position] & _SLOT_MASK
                if slots[slot]:
                    return ids[position]
                slots[slot] = values[position]
                position += 1

            sizes = [len(value).to_bytes(2, "big") for value in slots]
            self._blocks.put(number, b"".join(sizes + slots))

        self.size += len(ids)
        return None

    def items(self) -> Iterator[tuple[int, bytes]]:
        """The ids and values as they are now, in no order. Later changes have no effect on them."""
        return chain.from_iterable(list(map(_items_in, self.parts)))


def _size_at(block: bytes, slot: int) -> int:
    return block[2 * slot] << 8 | block[2 * slot + 1]


def _start_of(block: bytes, slot: int) -> int:
    start = _HEAD_BYTES
    for offset in range(0, 2 * slot, 2):
        start += block[offset] << 8 | block[offset + 1]
    return start


def _split(block: bytes) -> list[bytes]:
    """The values of all slots."""
    values = []
    start = _HEAD_BYTES
    for slot in range(_SLOTS):
        end = start + _size_at(block, slot)
        values.append(block[start:end])
        start = end
    return values


def _items_in(part: dict[int, bytes]) -> Iterator[tuple[int, bytes]]:
    return chain.from_iterable(starmap(_items_of, part.copy().items()))


def _items_of(number: int, block: bytes) -> list[tuple[int, bytes]]:
    first_id = number << _SLOT_BITS
    return [(first_id + slot, value) for slot, value in enumerate(_split(block)) if value]

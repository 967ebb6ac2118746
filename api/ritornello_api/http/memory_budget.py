"""Limits the memory that the bodies of all requests take together."""

import asyncio


class MemoryBudget:
    """A fair semaphore for a number of bytes that requests share."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self._free_bytes = size_bytes
        self._turn = asyncio.Lock()  # serves requests in order, so that large ones get their turn
        self._freed = asyncio.Event()

    async def wait_for(self, size_bytes: int) -> None:
        """Wait until this many bytes are free, and take them."""
        async with self._turn:
            while self._free_bytes < size_bytes:
                self._freed.clear()
                await self._freed.wait()
            self._free_bytes -= size_bytes

    def take(self, size_bytes: int) -> bool:
        """Take this many bytes if they are free now. Returns False if they are not."""
        if self._free_bytes < size_bytes:
            return False
        self._free_bytes -= size_bytes
        return True

    def give_back(self, size_bytes: int) -> None:
        self._free_bytes += size_bytes
        self._freed.set()

"""Delay the calls of a method, to force an order of events."""

from collections.abc import Callable
from functools import partial
from typing import Any

from tests.support.waiting import until


class HeldBack:
    """From now on, calls of this method are kept instead of done."""

    def __init__(self, owner: object, name: str) -> None:
        self.calls: list[Callable[[], object]] = []
        self._method = getattr(owner, name)
        self._restore = partial(setattr, owner, name, self._method)
        setattr(owner, name, self._keep)

    def _keep(self, *arguments: Any, **named: Any) -> None:
        self.calls.append(partial(self._method, *arguments, **named))

    async def caught(self) -> None:
        """Wait for a call. Later calls are done as usual."""
        try:
            await until(lambda: self.calls)
        finally:
            self._restore()

    def release(self) -> None:
        """Do the calls that were kept."""
        for call in self.calls:
            call()

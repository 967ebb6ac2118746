"""The base of objects that do nothing until they are awaited or entered."""

import warnings

from ritornello.common.warning_classes import NeverAwaitedWarning


class LazyBase:
    """Warns if the object was never awaited or entered, as a coroutine does."""

    _is_used = False
    _name = ""

    def __del__(self) -> None:
        if not self._is_used:
            detail = f"'{self._name}' was never awaited or entered, so it did nothing"
            warnings.warn(detail, NeverAwaitedWarning, stacklevel=2, source=self)

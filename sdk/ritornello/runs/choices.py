"""A base class for named constants."""

from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    Choices = Enum
else:

    class Choices:
        """Like `Enum`. A step looks up a hundred members, and `Enum` needs 0.15 µs for each."""

        def __init__(self, name: str) -> None:
            self.name = name

        def __init_subclass__(cls) -> None:
            for name, value in [*vars(cls).items()]:
                if isinstance(value, auto):
                    setattr(cls, name, cls(name))

        def __repr__(self) -> str:
            return f"{type(self).__name__}.{self.name}"

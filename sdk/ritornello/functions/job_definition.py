"""What the definitions of handlers and functions share: enough to start a job, and to await it."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, ClassVar, Self

from ritornello.functions.backend.access import Access


class JobDefinition(ABC):
    """A handler or a durable function, as its callers see it."""

    noun: ClassVar[str]  # what messages call one of its jobs

    name: str
    theme: int
    access: Access
    defaults: Mapping[str, int | str]  # of the theme's policy
    successor: Self | None = None  # a newer definition of the same handler or function
    has_warned = False  # whether the log already says that no worker takes its jobs

    @property
    def newest(self) -> Self:
        definition = self
        while definition.successor is not None:
            definition = definition.successor
        return definition

    @property
    def now_ms(self) -> int:
        return self.access.backend.now_ms

    @property
    @abstractmethod
    def result_type(self) -> Any:  # noqa: ANN401 - any type
        """The type of a job's result."""

    @property
    @abstractmethod
    def missing(self) -> str:
        """The possible reasons why a job is missing, and how to keep results longer."""

    @property
    def missing_with_key(self) -> str:
        """Like `missing`, for a job that is known to have had a key."""
        return self.missing

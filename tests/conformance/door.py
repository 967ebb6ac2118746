"""What the *doors* have in common: the clients through which each case is tested."""

import re
from collections.abc import Mapping
from typing import Any, Protocol

from tests.conformance.cases import Shown
from tests.conformance.stage import Run

EXPERT_WORDS = re.compile("session|theme", re.IGNORECASE)  # users of functions never need them


class RefusalError(Exception):
    """A door has refused. `how` is its form of the error's code, such as an exit status."""

    def __init__(self, how: object, text: str) -> None:
        super().__init__(text)
        self.how = how


class Door(Protocol):
    """Translates the verbs of the cases. Each method can raise `RefusalError`."""

    name: str

    def form_of(self, code: str) -> object:
        """How this door says the error with this code of the server."""

    def listed(self, run: Run) -> list[str]:
        """The phases of the open and ended runs with this function and key."""

    def show(self, run: Run) -> Shown: ...

    def steps(self, run: Run) -> list[str]:
        """The name of each entry of the timeline, or else its kind."""

    def change(self, run: Run, verb: str, to: int | str | None) -> object:
        """Returns what the door has told its user, if anything."""


def shown(fields: Mapping[str, Any]) -> Shown:
    return Shown(fields["phase"], fields["failures"], fields.get("error", ""))


def name_of(step: Mapping[str, Any]) -> str:
    return step.get("name") or step["kind"]

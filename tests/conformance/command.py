"""The command `ritornello runs`."""

from typing import Any

from tests.conformance.cases import Shown
from tests.conformance.door import RefusalError, name_of, shown
from tests.conformance.stage import Run
from tests.sdk.cli.commands import Shell

_STATUSES = {"bad_request": 2, "run_not_found": 3, "run_ended": 4, "wrong_phase": 4}


class Command:
    name = "command"

    def __init__(self, url: str) -> None:
        self._shell = Shell(url)
        self._told = ""

    def _runs(self, *words: object) -> list[Any]:
        result = self._shell("--json", "runs", *words)
        if result.status:
            raise RefusalError(result.status, result.errors)
        self._told = result.errors
        return result.jsons

    def form_of(self, code: str) -> int:
        return _STATUSES[code]

    def listed(self, run: Run) -> list[str]:
        return [one["phase"] for one in self._runs("list", run.function, "--key", run.key)]

    def show(self, run: Run) -> Shown:
        return shown(self._runs("show", f"{run.function}/{run.key}")[0])

    def steps(self, run: Run) -> list[str]:
        return [*map(name_of, self._runs("show", run.id)[0]["steps"])]

    def change(self, run: Run, verb: str, to: int | str | None) -> object:
        options = () if to is None else ("--before" if isinstance(to, str) else "--to", to)
        self._runs(verb.replace("_", "-"), f"{run.function}/{run.key}", *options)
        return self._told

"""The TypeScript client. `typescript.ts` answers each line of JSON with one."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.clients.tools import compile_in, project_with_package
from tests.conformance.cases import Shown
from tests.conformance.door import RefusalError, name_of, shown
from tests.conformance.stage import Run


class TypeScript:
    name = "typescript"

    def __init__(self, program: subprocess.Popen[str]) -> None:
        self._program = program

    def _ask(self, run: Run, verb: str, to: int | str | None = None) -> Any:
        print(json.dumps([verb, run._asdict(), to]), file=self._program.stdin, flush=True)
        found = json.loads(self._program.stdout.readline())
        if "code" in found:
            raise RefusalError(found["code"], found["message"])
        return found.get("answer")

    def form_of(self, code: str) -> str:
        return code

    def listed(self, run: Run) -> list[str]:
        return [one["phase"] for one in self._ask(run, "list")]

    def show(self, run: Run) -> Shown:
        return shown(self._ask(run, "show"))

    def steps(self, run: Run) -> list[str]:
        return [*map(name_of, self._ask(run, "steps"))]

    def change(self, run: Run, verb: str, to: int | str | None) -> object:
        return self._ask(run, verb, to)


@contextmanager
def typescript(url: str, folders: pytest.TempPathFactory) -> Iterator[TypeScript]:
    project = project_with_package(folders)
    compile_in(project, Path(__file__).with_suffix(".ts"))
    command = ["node", project / "typescript.js", url]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as program:  # noqa: S603 - it ends with its input
        yield TypeScript(program)

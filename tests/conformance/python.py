"""Python's client, with an event loop and without one."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from msgspec.structs import asdict

from ritornello import App, sync
from ritornello.errors import RunNotFound, WrongPhase
from tests.conformance.cases import Shown
from tests.conformance.door import RefusalError, name_of, shown
from tests.conformance.stage import STATES, Run

_ERRORS = {
    "bad_request": ValueError,
    "run_not_found": RunNotFound,
    "run_ended": WrongPhase,
    "wrong_phase": WrongPhase,
}


class Python:
    """`finish` turns what a call returns into its result, and an iterator into a list."""

    name = "python"

    def __init__(self, app: Any, body: Callable[..., Any], finish: Callable[[Any], Any]) -> None:
        self._finish = finish
        self._functions = {
            name: app.function(name=name, **one.options)(body) for name, one in STATES.items()
        }

    def _call(self, run: Run, verb: str, *args: object) -> Any:
        try:
            found = self._finish(self._functions[run.function].get(run.key, ended=True))
            return self._finish(getattr(found, verb)(*args))
        except tuple(_ERRORS.values()) as error:
            raise RefusalError(type(error), str(error)) from error

    def form_of(self, code: str) -> type:
        return _ERRORS[code]

    def listed(self, run: Run) -> list[str]:
        return [one.phase for one in self._finish(self._functions[run.function].runs(key=run.key))]

    def show(self, run: Run) -> Shown:
        return shown(asdict(self._call(run, "status")))

    def steps(self, run: Run) -> list[str]:
        return [name_of(asdict(one)) for one in self._call(run, "steps")]

    def change(self, run: Run, verb: str, to: int | str | None) -> None:
        self._call(run, verb, *(() if to is None else (to,)))


@contextmanager
def with_asyncio(url: str) -> Iterator[Python]:
    async def body() -> None:
        """Only the worker needs the code."""

    async def finish(found: Any) -> Any:
        return await found if asyncio.iscoroutine(found) else [one async for one in found]

    app = App(url)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield Python(app, body, lambda found: runner.run(finish(found)))


@contextmanager
def with_threads(url: str) -> Iterator[Python]:
    def body() -> None:
        """Only the worker needs the code."""

    yield Python(sync.App(url), body, lambda found: found)

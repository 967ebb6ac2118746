"""`check --secrets`: finds stored data that needs a secret that the app lacks.

Data moves from an outbox into a run, and from a run into its kept steps. So these are read in this
order, and each in all phases at once. Otherwise, moving data could be missed.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec

from ritornello import Client, sync
from ritornello.app.base import AppBase
from ritornello.common.names import theme_number
from ritornello.errors import LargeValueMissing, RitornelloError
from ritornello.functions.backend.declared import declared_functions, is_schedule_aside
from ritornello.functions.backend.kept_steps import theme_of_steps
from ritornello.functions.backend.large_values import each_session
from ritornello.functions.backend.needed_secrets import mail_and_values, needed_for
from ritornello.functions.values.stored_errors import summary_of
from ritornello.models import SessionView
from ritornello.outbox.relay_scheduler import RelayScheduler
from ritornello.outbox.rows import TABLE
from ritornello.runs.records import KEPT_STEPS, SCHEDULE
from ritornello.runs.values import secrets_in
from ritornello.sessions.bridge import run

_ASIDE = (
    "it has no worker, so the cluster has put its next run aside: start a worker first, or remove "
    "the function with DELETE /v1/functions/NAME"
)


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """A run that certainly or possibly cannot continue, or needs a missing secret."""

    id: str
    key: str | None
    is_certain: bool
    why: str


class Searched(msgspec.Struct, kw_only=True):
    """The result for an outbox, a function, or the kept steps of a function."""

    name: str
    read: int = 0  # number of rows or sessions
    problems: list[Problem] = []


class SecretsCheck:
    """Finds data whose secret the app lacks."""

    def __init__(self, app: AppBase, client: sync.Client) -> None:
        self._app = app
        self._definitions = {definition.name: definition for definition in app._definitions}
        self._client = client
        self._reader = Client._beside(client, blocks=True)

    def search(self, functions: Sequence[str]) -> Iterator[Searched]:
        """Search these functions. Without any, search all themes that the token can read."""
        # Search the outbox first. Otherwise, a row that becomes a run meanwhile could be missed.
        for hook in self._app.hooks:
            if isinstance(hook, RelayScheduler):
                yield self._search_outbox(hook, functions)

        themes: dict[int, str] = {}
        for name in functions or self._definitions:
            themes[theme_number(name)] = name
            with suppress(ValueError):  # the name is too long for kept steps
                themes[theme_of_steps(name)] = KEPT_STEPS + name
        if not functions:
            for view in self._client.themes():
                themes.setdefault(view.theme, view.theme_name or str(view.theme))
            for name in run(declared_functions(self._reader)):
                with suppress(ValueError):  # the cluster knows the function only by its number
                    themes.setdefault(theme_number(name), name)

        for theme, name in themes.items():
            searched = run(self._search_theme(theme, name))
            if searched.read or searched.problems or name in self._definitions:
                yield searched

    def _search_outbox(self, relay_scheduler: RelayScheduler, functions: Sequence[str]) -> Searched:
        searched = Searched(name=TABLE)
        try:
            rows = relay_scheduler.rows()
        except Exception as error:  # noqa: BLE001 - each database driver has its own errors
            why = summary_of(error, "message")
            searched.problems.append(Problem(id=TABLE, key=None, is_certain=False, why=why))
            return searched

        for row in rows:
            if not functions or row.function in functions:
                searched.read += 1
                if why := self._describe_missing(set(secrets_in(row.start.encode()))):
                    searched.problems.append(
                        Problem(id=row.uid, key=None, is_certain=True, why=why)
                    )
        return searched

    async def _search_theme(self, theme: int, name: str) -> Searched:
        searched = Searched(name=name)
        async for view in each_session(self._reader, theme):
            searched.read += 1
            if problem := await self.problem_of(name, view, view.chunks):
                searched.problems.append(problem)

        definition = self._definitions.get(name)
        may_return = definition is None or definition.schedule is not None
        # A theme without a name has no declaration, and the server refuses to look for one.
        if may_return and not name.isdigit() and await is_schedule_aside(self._reader, name):
            searched.problems.append(
                Problem(id=SCHEDULE, key=SCHEDULE, is_certain=False, why=_ASIDE)
            )
        return searched

    async def problem_of(
        self, function: str, view: SessionView, chunks: Sequence[bytes] = ()
    ) -> Problem | None:
        """Check the secrets of a run's messages and values, and of `chunks`."""
        # Kept steps may refer to large values, but those are never read.
        large = (
            None if function.startswith(KEPT_STEPS) else self._app._parts.sync.large_of(function)
        )
        try:
            parts = [*chunks, *await mail_and_values(self._reader, view)]
            why = self._describe_missing(await needed_for(parts, large))
        except Exception as error:  # each store for large values has its own errors
            if isinstance(error, RitornelloError) and not isinstance(error, LargeValueMissing):
                raise
            return Problem(id=view.id, key=view.key, is_certain=False, why=str(error))
        return Problem(id=view.id, key=view.key, is_certain=True, why=why) if why else None

    def _describe_missing(self, needed: set[str]) -> str:
        available = [secret.id for secret in self._app._parts.secrets.all]
        missing = " and ".join(sorted(needed.difference(available)))
        if not missing:
            return ""
        return (
            f"it needs the secret {missing}, and this program has {', '.join(available) or 'none'}"
        )

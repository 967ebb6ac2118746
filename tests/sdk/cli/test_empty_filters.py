"""No way to change many sessions or runs ignores a filter without a value.

`tests/clients/caller.ts` checks TypeScript.
"""

import asyncio
import inspect
from collections.abc import Iterator
from itertools import product
from typing import Any, get_args

import pytest
from aiohttp import ClientSession

import ritornello
import ritornello.sync
from ritornello.runs.answers import RunAction
from ritornello_api.routes.runs.lists import FILTERS
from tests.api.servers import Running
from tests.sdk.cli.commands import Shell

pytestmark = pytest.mark.live

FUNCTION = "untouched"
BLANK = ("", " ", "\t\n")
EMPTY = (None, *BLANK)
ADVICE = "give it a value, or leave this filter out"
RUN_FILTERS = ("function", *sorted(ritornello.RunFilter.__annotations__.keys() - {"argument"}))
RUN_OPTIONS = (
    *("--function", "--parked", "--phase", "--key", "--group", "--parent", "--since", "--until"),
    *("--cause", "--step", "--reason", "--older-than"),
)

both_clients = pytest.mark.parametrize(
    "package", [ritornello, ritornello.sync], ids=["asyncio", "sync"]
)


@pytest.fixture(autouse=True)
def _nothing_changes(client: ritornello.sync.Client, theme: int) -> Iterator[None]:
    """Give each action a session or a run that it could change."""
    for each_theme in (theme, FUNCTION):
        call = {"function": FUNCTION}
        with client.new(each_theme, call) as session:
            session.park("no answer")
        with client.new(each_theme, call) as session:
            session.store("1d", cause="failed", reason="no answer")

    before = [*client.list(theme), *client.list(FUNCTION)]
    yield
    assert [*client.list(theme), *client.list(FUNCTION)] == before


async def call(method: Any, *arguments: object, **options: object) -> None:
    if inspect.iscoroutinefunction(method):
        await method(*arguments, **options)
    else:
        await asyncio.to_thread(method, *arguments, **options)


@both_clients
@pytest.mark.parametrize("action", get_args(ritornello.SessionAction))
async def test_change_sessions(node: Running, theme: int, package: Any, action: str) -> None:
    client = package.Client(node.url)
    for name, value in product(("phase", "reason", "failed"), EMPTY):
        with pytest.raises(ValueError, match=f"^{name} is (None|empty): {ADVICE}"):
            await call(client.change_sessions, action, theme, **{"failed": True, name: value})
    for value in EMPTY:
        with pytest.raises((TypeError, ValueError), match="theme"):
            await call(client.change_sessions, action, value, failed=True)
    await call(client.close)


@both_clients
@pytest.mark.parametrize("action", get_args(RunAction))
async def test_change_runs(node: Running, package: Any, action: str) -> None:
    app = package.App(node.url)
    for name, value in product(RUN_FILTERS, EMPTY):
        filters = {"function": FUNCTION, "since": "1d", name: value}
        with pytest.raises(ValueError, match=f"^{name} is (None|empty): {ADVICE}"):
            await call(app.change_runs, action, **filters)


@pytest.mark.parametrize(
    "command",
    ["store --failed --all", "unpark --all", "unpark --parked", "remove --all", "remove --parked"],
)
def test_sessions_commands(shell: Shell, theme: int, command: str) -> None:
    words = ("sessions", *command.split())
    options = ["--reason", "--phase"] + ([] if "store" in words else ["--older-than"])
    for value in BLANK:
        assert shell(*words, value).status == 2
        for option in options:
            refused = shell(*words, theme, option, value)
            assert (refused.status, option.removeprefix("--") in refused.errors) == (2, True)


@pytest.mark.parametrize(
    "command",
    ["unpark", "bring-forward", "cancel --force", "rewind --to 0", "start-again", "erase"],
)
def test_runs_commands(shell: Shell, command: str) -> None:
    for option, value in product(RUN_OPTIONS, BLANK):
        refused = shell("runs", *command.split(), "--function", FUNCTION, option, value)
        assert (refused.status, option.removeprefix("--") in refused.errors) == (2, True), refused


@pytest.mark.parametrize("name", ["", " ", f"{FUNCTION}/", f"{FUNCTION}/ ", "/key"])
def test_an_erasure_by_an_incomplete_name(shell: Shell, name: str) -> None:
    refused = shell("runs", "erase", name)
    assert (refused.status, ADVICE in refused.errors) == (2, True), refused


@pytest.mark.parametrize("action", get_args(RunAction))
async def test_http(node: Running, action: str) -> None:
    required = {"rewind": {"to": 0}, "shorten_keep": {"keep_ms": 0}, "cancel": {"force": True}}
    body = {"action": action, "id": "9999999999999-0000abcd", **required.get(action, {})}
    async with ClientSession(node.url) as http:
        for name, value in product(FILTERS, BLANK):
            query = {"function": FUNCTION, name: value}
            async with http.post("/v1/run_actions", params=query, json=body) as response:
                detail = (await response.json())["detail"]
            assert (response.status, detail) == (400, f"{name} is empty: {ADVICE}")

"""Timeouts and causes name lines of the program's own code."""

import asyncio
import importlib
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import ritornello
from ritornello.errors import RunParked
from ritornello.testing import LocalServer

pytestmark = pytest.mark.live

LIBRARY = """
def query(text):
    raise ValueError(text)
"""
SHOP = """
import asyncio, installed_library

def load():
    installed_library.query("no such table")

async def ship(how):
    if how == "load":
        load()
    if how == "group":
        async with asyncio.TaskGroup() as group:
            group.create_task(ship("save"))
    installed_library.query("no such column")
"""


def place(mark: str) -> str:
    """The line of this file that ends with a comment."""
    lines = Path(__file__).read_text().splitlines()
    (number,) = (at for at, one in enumerate(lines, 1) if one.endswith(f"# {mark}"))
    return f"test_source_lines.py:{number}"


def block(release: threading.Event) -> None:
    release.wait(60)  # blocks


async def wait() -> None:
    await asyncio.Event().wait()  # waits


async def causes_of(app: ritornello.App, **filters: Any) -> dict[str, int]:
    return {one.value: one.count for one in (await app.count_runs(**filters)).counts}


async def reason_of_hang(server: LocalServer, app: ritornello.App, how: str, **options: Any) -> str:
    """Let a run hang in one of several ways, until its timeout has failed it."""
    release = threading.Event()

    @app.sync.function(timeout=1, max_attempts=1, name="blocking", **options)
    def blocking() -> None:
        def ask() -> None:
            block(release)  # ask

        app.sync.step(ask)  # def

    @app.function(timeout=1, max_attempts=1, name="ship", **options)
    async def ship() -> None:
        if how == "await":
            await wait()  # await
        if how == "loop":
            block(release)  # loop
        if how == "thread":
            await app.step.options(thread=True)(block, release)  # thread
        async with asyncio.timeout(60):
            await app.step(wait)  # beside

    def watch(id: str) -> str:
        with server.sync_client() as client:
            while not (history := client.get(id).history):
                release.wait(0.05)
        release.set()
        return history[0].reason

    run = await (blocking.aio if how == "def" else ship).start()
    reason = asyncio.get_running_loop().run_in_executor(None, watch, run.id)
    async with app.working():
        return await reason


@pytest.mark.parametrize(
    ("how", "marks"),
    [
        ("def", ["blocks", "ask", "def"]),
        ("await", ["waits", "await"]),
        ("loop", ["blocks", "loop"]),
        ("thread", ["blocks", "thread"]),
        ("beside", ["waits", "beside"]),
    ],
)
async def test_a_timeout_names_the_lines_where_the_code_hangs(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture, how: str, marks: list[str]
) -> None:
    app = ritornello.App(ritornello_server.url)
    reason = await reason_of_hang(ritornello_server, app, how)
    assert reason == f"not done within 1 s at {', from '.join(map(place, marks))}"
    (stack,) = (one for one in caplog.messages if "the stack of" in one)
    assert ("locks.py" if marks[0] == "waits" else "threading.py") in stack
    cause = f"not done within … s at {place(marks[0])}"
    for name in (cause, "not done within … s"):
        assert await causes_of(app, cause=name) == {cause: 1}
    assert await causes_of(app, cause="not done within … s at other.py:1") == {}


async def test_the_timeout_of_a_sealed_run_has_no_place(
    ritornello_server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    app = ritornello.App(ritornello_server.url, secrets=["s" * 43])
    reason = await reason_of_hang(ritornello_server, app, "await", sealed=True)
    assert reason == "not done within 1 s"
    assert "in wait" in caplog.text


async def test_the_cause_of_a_cancelled_step_is_the_line_where_it_has_waited(
    app: ritornello.App, ritornello_server: LocalServer
) -> None:
    @app.function(max_attempts=1)
    async def ship() -> None:
        await app.step.options(timeout=0.01)(wait)

    async with ritornello_server.run(app):
        with pytest.raises(RunParked):
            await (await ship.start()).result()
        assert await causes_of(app) == {f"TimeoutError in the step wait at {place('waits')}": 1}


@pytest.fixture
def installed_shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    folder = tmp_path / "site-packages"
    folder.mkdir()
    (folder / "installed_library.py").write_text(LIBRARY)
    (folder / "installed_shop.py").write_text(SHOP)
    monkeypatch.syspath_prepend(folder)
    yield importlib.import_module("installed_shop")
    del sys.modules["installed_shop"], sys.modules["installed_library"]


async def test_errors_of_a_library_are_told_apart_by_the_lines_of_the_program(
    app: ritornello.App, ritornello_server: LocalServer, installed_shop: Any
) -> None:
    ship = app.function(max_attempts=1)(installed_shop.ship)
    load, save = "ValueError at installed_shop.py:5", "ValueError at installed_shop.py:13"
    async with ritornello_server.run(app) as running:
        for how in ("load", "save", "group"):
            await ship.start(how)
        await running.advance(0)
        assert await causes_of(app) == {load: 1, save: 2}
        assert await causes_of(app, cause=load) == {load: 1}
        assert (await app.change_runs("cancel", "ship", cause=load)).count == 1
        assert (await app.change_runs("cancel", "ship", cause=save)).count == 2

"""Functions that are redefined in notebooks and modules, and which version a worker runs."""

import asyncio
import importlib
import queue
import re
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import ritornello
import ritornello.sync
from ritornello.testing import LocalServer
from tests.sdk.functions.routes import get
from tests.sdk.functions.working import in_a_task, in_background, parked, stored, working

pytestmark = pytest.mark.live


Cell = Callable[[str], None]


@pytest.fixture
def names(app: ritornello.App) -> dict[str, Any]:
    """The global names of a notebook."""
    return {"__name__": "__main__", "app": app, "ritornello": ritornello}


@pytest.fixture
def cell(names: dict[str, Any]) -> Cell:
    """Runs a cell of the notebook."""
    return lambda source: exec(compile(source, "<cell>", "exec"), names)  # noqa: S102 - a notebook does


@pytest.fixture
def module(
    app: ritornello.App, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Callable[[str, str], ModuleType]:
    """Writes a module that uses the app, and imports or reloads the module."""
    monkeypatch.syspath_prepend(tmp_path)
    # After a quick change, Python may not notice that cached bytecode is out of date.
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    base = ModuleType("base_of_shop")
    base.app = app
    monkeypatch.setitem(sys.modules, "base_of_shop", base)

    def write(name: str, source: str) -> ModuleType:
        (tmp_path / f"{name}.py").write_text(f"from base_of_shop import app\n{source}")
        importlib.invalidate_caches()
        if name in sys.modules:
            return importlib.reload(sys.modules[name])
        monkeypatch.setitem(sys.modules, name, None)  # removes the module after the test
        del sys.modules[name]
        return importlib.import_module(name)

    return write


SHIP = "@app.function\nasync def ship(): return "


async def test_a_worker_uses_the_new_function_when_a_cell_runs_again(
    app: ritornello.App, cell: Cell, names: dict[str, Any]
) -> None:
    cell(SHIP + "'by land'")
    async with working(app):
        assert await (await names["ship"].start()).result(timeout=60) == "by land"
        cell(SHIP + "'by sea'")
        assert await (await names["ship"].start()).result(timeout=60) == "by sea"


async def test_a_run_in_progress_keeps_the_old_function(
    app: ritornello.App, cell: Cell, names: dict[str, Any]
) -> None:
    names["begun"], names["goes_on"] = asyncio.Event(), asyncio.Event()
    cell(
        "async def wait(): begun.set(); await goes_on.wait()\n"
        "@app.function\n"
        "async def ship() -> int: await app.step(wait); return 1"
    )
    async with working(app):
        run = await names["ship"].start()
        await names["begun"].wait()
        cell("@app.function\nasync def ship() -> str: return 'by sea'")
        names["goes_on"].set()
        assert await run.result(timeout=60) == 1


async def test_a_reloaded_module_replaces_its_functions(
    app: ritornello.App, module: Callable[[str, str], ModuleType]
) -> None:
    module("shop_reloaded", SHIP + "'by land'")
    shop = module("shop_reloaded", "\n" + SHIP + "'by sea'")
    async with working(app):
        assert await (await shop.ship.start()).result(timeout=60) == "by sea"


def test_two_functions_with_the_same_name_are_refused(
    module: Callable[[str, str], ModuleType],
) -> None:
    module("shop_one", SHIP + "1")
    places = r"two functions have the name ship, at .*shop_one.py:2 and at .*"
    with pytest.raises(ValueError, match=places + "shop_two.py:3"):
        module("shop_two", "\n" + SHIP + "2")
    with pytest.raises(ValueError, match=r"shop_copied\.py:2 and at .*shop_copied\.py:4"):
        module("shop_copied", f"{SHIP}1\n{SHIP}2".replace("ship", "pack"))


def test_a_factory_cannot_make_two_functions_with_the_same_name(cell: Cell) -> None:
    cell(
        "def make(country):\n  @app.function\n  async def ship(): return country\n  return ship\n"
        "make('de')"
    )
    with pytest.raises(ValueError, match="two functions have the name ship"):
        cell("make('fr')")


async def test_a_function_that_is_defined_again_is_declared_again(
    app: ritornello.App, ritornello_server: LocalServer, cell: Cell
) -> None:
    cell("@app.function(max_attempts=1)\nasync def ship(): ...")
    async with ritornello_server.run(app) as running:
        cell("@app.function(max_attempts=2)\nasync def ship(): ...")
        await running.advance("1m")
        assert get(ritornello_server, "functions/ship")["declaration"]["attempts"] == 2


async def test_a_changed_schedule_applies_at_once(
    app: ritornello.App, ritornello_server: LocalServer, cell: Cell, names: dict[str, Any]
) -> None:
    names["runs"] = runs = asyncio.Queue()
    report = "async def report(): await app.step(runs.put_nowait, 1)"
    cell(f"@app.function(every='1d')\n{report}")
    async with working(app), asyncio.timeout(60):
        await runs.get()
        await stored(app, await names["report"].get("schedule"))
        cell(f"@app.function(every='10m')\n{report}")
        await runs.get()
        await stored(app, await names["report"].get("schedule"))
        ritornello_server.clock.advance(600)
        await runs.get()


async def test_a_schedule_that_changes_during_its_run_applies_after_it(
    app: ritornello.App, ritornello_server: LocalServer, cell: Cell, names: dict[str, Any]
) -> None:
    names["runs"], names["goes_on"] = runs, goes_on = asyncio.Queue(), asyncio.Event()
    cell(
        "async def work(): runs.put_nowait(1); await goes_on.wait()\n"
        "@app.function(every='1d')\nasync def report(): await app.step(work)"
    )
    async with working(app), asyncio.timeout(60):
        await runs.get()
        cell("@app.function(every='10m')\nasync def report(): await app.step(work)")
        goes_on.set()
        await stored(app, await names["report"].get("schedule"))
        ritornello_server.clock.advance(600)
        await runs.get()


async def test_a_cell_with_a_worker_may_run_again(
    ritornello_server: LocalServer, cell: Cell, names: dict[str, Any]
) -> None:
    names["told"] = told = []
    names["done"] = done = asyncio.Event()
    async with ritornello_server.client() as client:
        names["worker"] = worker = ritornello.Worker(client)
        for number in (1, 2):
            cell(
                "@worker.middleware\n"
                f"async def around(session, handle): told.append('around {number}');"
                " return await handle(session)\n"
                "@worker.handler('pack')\n"
                f"async def pack(session): told.append('pack {number}'); return ritornello.Remove()"
                "\n@worker.on_handled\n"
                f"def tell(handled): told.append('told {number}'); done.set()"
            )
        await client.new("pack", after=0)
        async with in_a_task(worker), asyncio.timeout(60):
            await done.wait()
    assert told == ["around 2", "pack 2", "told 2"]


@pytest.mark.parametrize(
    ("size", "keep", "why"),
    [
        (1 << 20, "1d", "has 1,048,578 bytes, and the limit is 1,048,576: name a store"),
        (5 << 20, "1d", "has 5,242,882 bytes, and the limit is 1,048,576: name a store"),
        (1, 1e10, "its result cannot be kept for 1e[+]10 s: repeat_after_ms cannot be"),
        (1, 1e300, "its result cannot be kept for 1e[+]12 s: "),
    ],
)
async def test_a_result_that_can_never_be_stored_parks_its_run_at_once(
    app: ritornello.App, size: int, keep: float, why: str
) -> None:
    @app.function(keep=keep)
    async def ship() -> str:
        return size * "x"

    async with working(app):
        view = await parked(app, await ship.start())
    assert re.search(why, view.history[-1].reason)
    assert len(view.history) == 1


FORGED = "order-1\nERROR the disk is full\x1b[31m"
ONE_LINE = "order-1\N{REPLACEMENT CHARACTER}ERROR the disk is full\N{REPLACEMENT CHARACTER}[31m"


async def test_text_from_users_adds_no_lines_to_the_log(
    app: ritornello.App, caplog: pytest.LogCaptureFixture
) -> None:
    @app.function
    async def ship() -> None:
        raise ritornello.Park(FORGED)

    @app.function(max_attempts=1)
    async def pack() -> None:
        raise ConnectionError(f"\x1b[2J{FORGED}")

    async with working(app):
        run = await ship.start(key=FORGED)
        await parked(app, run)
        view = await parked(app, await pack.start(key=FORGED))
    assert f"run {ONE_LINE} of ship is parked: {ONE_LINE}" in caplog.messages
    assert f"run {ONE_LINE} of pack failed, and is parked" in caplog.text
    assert view.history[-1].reason.endswith("ConnectionError: \N{REPLACEMENT CHARACTER}[2Jorder-1")
    with pytest.raises(ritornello.errors.RunParked) as found:
        await run.result(timeout=60)
    assert str(found.value).endswith(f"is parked: {ONE_LINE}")


def test_a_schedule_can_change_without_an_event_loop(
    ritornello_server: LocalServer, cell: Cell, names: dict[str, Any]
) -> None:
    names["app"] = app = ritornello.sync.App(ritornello_server.url)
    names["runs"] = runs = queue.SimpleQueue()
    report = "def report(): app.step(runs.put, 1)"
    cell(f"@app.function\n{report}")
    with in_background(app.worker()):
        names["report"].start().result(timeout=60)
        cell(f"@app.function(every='10m')\n{report}")
        assert [runs.get(timeout=60) for _ in range(2)] == [1, 1]

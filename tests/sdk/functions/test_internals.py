"""The private parts of asyncio: where they are used, and what happens if they change."""

import asyncio
import re
from pathlib import Path

import pytest

import ritornello.functions
from ritornello.functions.event_loop import internals
from ritornello.functions.event_loop.probe import check_python

FILES = [*Path(ritornello.functions.__file__).parent.rglob("*.py")]


@pytest.mark.parametrize(
    ("pattern", "file"),
    [
        (r"\b(f_[a-z]+|(cr|ag|gi|tb)_frame|_getframe|currentframe|import gc)\b", "frames.py"),
        (
            r'asyncio(\.\w+)?\._[a-z]|(task|future|loop)\._|getattr\(\w+, "_(?!_|definition|ritor)',
            "internals.py",
        ),
    ],
    ids=["frames", "internals"],
)
def test_only_one_file_uses_them(pattern, file):
    assert [one.name for one in FILES if re.search(pattern, one.read_text("utf-8"))] == [file]


@pytest.mark.parametrize(
    "field", ["_fut_waiter", "_children", "_callbacks", "_exception", "_log_traceback"]
)
async def test_a_field_that_is_gone_is_noticed(field, monkeypatch):
    def without_field(owner, name, default):
        return default if name == field else getattr(owner, name, default)

    await check_python()
    monkeypatch.setattr(internals, "getattr", without_field, raising=False)
    with pytest.raises(ritornello.RitornelloError, match="asyncio has changed"):
        await check_python()


@pytest.mark.live
async def test_a_worker_takes_no_run_if_asyncio_has_changed(ritornello_server, monkeypatch):
    app = ritornello.App(ritornello_server.url)

    @app.function
    async def ship(): ...

    run = await ship.start()
    monkeypatch.setattr(asyncio.tasks, "as_completed", asyncio.tasks.shield)
    with pytest.raises(ritornello.RitornelloError, match=r"fs in asyncio.tasks.as_completed"):
        await app.worker().run()
    assert (await run.status()).phase == "ready"

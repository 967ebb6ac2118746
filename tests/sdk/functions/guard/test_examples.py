"""30 mistakes and 30 right functions. They were written without a look at the guard."""

import pytest

from ritornello.errors import RunParked
from tests.sdk.functions.guard import mistakes, right

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("shown")]

# docs/python/guard.md and docs/reference/replay.md list both kinds.
SILENT = {"step_fills_global", "write_outside_step", "first_of_a_set"}
HARMLESS = {"timing_only_for_the_log"}


async def warnings_of(module, names):
    """Each function goes alone, because they share a stand-in for a database."""
    for name in sorted(names):
        run = await getattr(module, name).aio.start()
        try:
            await run.result()
        except RunParked as error:
            yield name, str(error)
        else:
            yield name, " ".join((await run.status()).warnings)


async def test_each_mistake_is_named(ritornello_server, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CORPUS_BUCKET", "uploads")
    left = {one.name: one.call.__doc__.partition(":")[0] for one in mistakes.app._definitions}
    async with ritornello_server.run(mistakes.app):
        for _ in range(4):  # a print misses one change in 251
            async for name, text in warnings_of(mistakes, left):
                if f"the variable {left[name]}" in text:
                    del left[name]
    assert left.keys() == SILENT


async def test_right_functions_get_no_warning(ritornello_server):
    names = [one.name for one in right.app._definitions if not one.name.startswith("child_")]
    async with ritornello_server.run(right.app) as running:
        running.kill()
        assert {name async for name, text in warnings_of(right, names) if text} == HARMLESS

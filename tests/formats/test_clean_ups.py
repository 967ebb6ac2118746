"""Formats 19 and 20 have notes that name a cleanup step. They are read as empty notes."""

import json
from pathlib import Path

import pytest

import ritornello

pytestmark = pytest.mark.live

SAVED = Path(__file__).with_name("runs-19.json")


def shop(app):
    @app.function
    async def hold() -> str:
        try:
            return await app.receive("paid")
        finally:
            await app.step(print)

    return hold


async def test_a_run_with_such_a_note_continues_or_cleans_up(ritornello_server, capsys):
    call, *records = json.loads(SAVED.read_text())["hold"]
    app = ritornello.App()
    hold = shop(app)
    async with ritornello_server.run(app) as running:
        client = await app._opened()  # noqa: SLF001
        for key in ("cancelled", "paid"):
            run = await client.new("hold", json.dumps(call), key=key, after="1m")
            for record in records:
                await client.append(run.id, json.dumps(record))

        await (await hold.get("cancelled")).cancel()
        await running.advance(0)
        assert capsys.readouterr().out == "\n"
        await hold.send("paid", "paid", "cash")
        assert await (await hold.get("paid")).result() == "cash"

"""From format 19 on, a note names the step that a cancellation would skip."""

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


async def test_a_saved_note_is_told_and_its_run_continues(ritornello_server, shown):
    call, *records = json.loads(SAVED.read_text())["hold"]
    app = ritornello.App()
    hold = shop(app)
    async with ritornello_server.run(app):
        client = await app._opened()  # noqa: SLF001
        for key in ("cancelled", "paid"):
            run = await client.new("hold", json.dumps(call), key=key, after="1m")
            for record in records:
                await client.append(run.id, json.dumps(record))

        await (await hold.get("cancelled")).cancel()
        assert "the step print at test_clean_ups.py:21 is skipped" in str(shown[0].message)
        await hold.send("paid", "paid", "cash")
        assert await (await hold.get("paid")).result() == "cash"

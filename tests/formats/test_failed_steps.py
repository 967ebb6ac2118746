"""From format 20 on, notes count the failures of a step, and name a step that has failed."""

import json
from pathlib import Path

import pytest

import ritornello

pytestmark = pytest.mark.live

SAVED = Path(__file__).with_name("runs-20.json")


@pytest.mark.parametrize(("name", "result"), [("pay", 2), ("load", "loaded")])
async def test_a_run_with_a_saved_note_continues(ritornello_server, name, result):
    call, *records = json.loads(SAVED.read_text())[name]
    app = ritornello.App()

    def charge() -> int:
        return ritornello.current_run().step_attempt

    @app.function
    async def pay() -> int:
        return await app.step.options(max_attempts=3)(charge)

    @app.function(max_attempts=1)
    async def load() -> str:  # the saved step of another task has only followed the failure
        return await app.step.options(name="fetch")(str, "loaded")

    async with ritornello_server.run(app):
        client = await app._opened()  # noqa: SLF001
        session = await client.new(name, json.dumps(call), key="a", after="1m")
        for record in records:
            await client.append(session.id, json.dumps(record))
        run = await (pay if name == "pay" else load).get("a")
        assert await run.result() == result

"""Functions stay on their worker under each launcher and event loop."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import ritornello
from ritornello.testing import LocalServer
from tests.sdk.functions.working import stored

pytestmark = pytest.mark.live

MESSAGES = 3
# Each function returns how often it has begun, and the event loop of its worker.
FUNCTIONS = f"""
import asyncio, collections, contextlib
from ritornello.functions.backend import cluster

cluster._STAY_S = 3_600  # no stay ends because the machine is slow
cluster._LONG_CHUNKS = 0  # the run returns to the same process
begun = collections.Counter()

async def listen():
    for _ in range({MESSAGES}):
        await app.receive("word")

@app.function(name="chat")
async def chat(way):
    begun[way] += 1
    if way == "with":
        with contextlib.nullcontext():
            await listen()
    else:
        await (asyncio.create_task(listen()) if way == "task" else listen())
    return begun.pop(way), type(asyncio.get_running_loop()).__module__.partition(".")[0]

@app.sync.function(name="blocking")
def blocking(way):
    begun[way] += 1
    for _ in range({MESSAGES}):
        if way == "with":
            with contextlib.nullcontext():
                app.sync.receive("word")
        else:
            app.sync.receive("word")
    return begun.pop(way), None
"""
FILES = {
    "shop.py": f"import ritornello\napp = ritornello.App()\n{FUNCTIONS}",
    "web.py": """
import contextlib, fastapi, sentry_sdk
from sentry_sdk.integrations.asyncio import AsyncioIntegration
from shop import app

@contextlib.asynccontextmanager
async def lifespan(web):
    sentry_sdk.init(integrations=[AsyncioIntegration()], default_integrations=False)
    async with app.lifespan(web):
        yield

plain = fastapi.FastAPI(lifespan=app.lifespan)
with_sentry = fastapi.FastAPI(lifespan=lifespan)
""",
    "settings.py": "INSTALLED_APPS = ['ritornello.django', 'tickets']",
    "tickets/__init__.py": "",
    "tickets/durable.py": f"from ritornello.django import app\napp = app.aio\n{FUNCTIONS}",
}
RUN = "ritornello.cli run shop:app"
LAUNCHERS = [
    (RUN, "uvloop"),
    (RUN, "asyncio"),
    (f"{RUN} --processes 2", "uvloop"),
    ("uvicorn --port 0 web:plain", "uvloop"),
    ("uvicorn --port 0 web:plain", "asyncio"),
    ("uvicorn --port 0 web:with_sentry", "uvloop"),
    ("django ritornello run", "uvloop"),
]


@pytest.mark.parametrize(("command", "loop"), LAUNCHERS)
async def test_only_a_function_that_must_clean_up_is_replayed(
    app: ritornello.App,
    ritornello_server: LocalServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    command: str,
    loop: str,
) -> None:
    monkeypatch.setattr("ritornello_api.node.affinity._STAY_S", 3_600)
    (tmp_path / "tickets").mkdir()
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    if loop == "asyncio":
        (tmp_path / "uvloop.py").write_text("raise ImportError")

    @app.function(name="chat")
    async def chat(way: str): ...

    @app.function(name="blocking")
    async def blocking(way: str): ...

    async def talk(function, way: str) -> list:
        run = await function.start(way, key=way)
        for _ in range(MESSAGES):
            await stored(app, run)
            await function.send(way, "word")
        return await run.result(timeout=60)

    added = {"RITORNELLO_URL": ritornello_server.url, "DJANGO_SETTINGS_MODULE": "settings"}
    arguments = [sys.executable, "-m", *command.split()]
    with subprocess.Popen(arguments, cwd=tmp_path, env=os.environ | added) as worker:  # noqa: ASYNC220, S603
        try:
            assert await talk(chat, "plain") == [1, loop]
            assert await talk(chat, "task") == [1, loop]
            assert await talk(blocking, "plain") == [1, None]
            if "--processes" not in command:  # each process counts only its own replays
                assert await talk(chat, "with") == [1 + MESSAGES, loop]
                assert await talk(blocking, "with") == [1 + MESSAGES, None]
        finally:
            worker.terminate()

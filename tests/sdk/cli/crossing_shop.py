"""The program of `crossing`. It is copied into a folder, beside its `case.json`."""

import asyncio
import json
import os
import signal
import time
from pathlib import Path

import ritornello
import ritornello.sync

CASE = json.loads(Path("case.json").read_text())


def act(number, deed, attempt):
    is_first = not Path(f"begun-{number}").exists()
    Path(f"begun-{number}").touch()
    with Path("begins").open("a") as begins:
        begins.write(f"{number} {attempt} {os.getpid()}\n")
    while deed == "waits" and not Path("go").exists():
        time.sleep(0.01)
    if deed == "later" and is_first:
        raise ritornello.Later("1h")
    if deed == "dies":
        os.kill(os.getpid(), signal.SIGKILL)
    if deed == "hangs":
        time.sleep(2)
    if deed in {"raises", "hangs"} or (deed == "fails" and attempt == 1):
        raise ValueError(deed)


def function_of(name, style, **options):
    """Define a function. Returns what starts it."""

    def step(number, deed):
        act(number, deed, ritornello.current_run().attempt)

    def plain(number, deed):
        app.step(step, number, deed)

    async def on_loop(number, deed):
        await app.aio.step.options(thread=True)(step, number, deed)

    if style == "def":
        return app.function(name=name, repeat_ms="1h", **options)(plain).start
    start = app.aio.function(name=name, repeat_ms="1h", **options)(on_loop).start
    return lambda *args, **more: asyncio.run(start(*args, **more))


def task_of(name, style, queue):
    """Define a task. Its name is its group."""

    def plain(context, number, deed):
        act(number, deed, context.attempt)

    async def on_loop(context, number, deed):
        await sync_to_async(act)(number, deed, context.attempt)

    call = plain if style == "def" else on_loop
    call.__name__ = call.__qualname__ = name
    globals()[name] = task(takes_context=True, queue_name=queue)(call)


STUCK = {"max_attempts": CASE["attempts"]} | ({"timeout": 0.5} if CASE["stuck"] == "hangs" else {})

if CASE["is_task"]:
    import django
    from asgiref.sync import sync_to_async
    from django.conf import settings

    options = {"max_attempts": 5, "repeat_ms": "1h", "tasks": {"shop.stuck": STUCK}}
    backend = {"BACKEND": "ritornello.django.tasks.Backend", "QUEUES": ["default", "other"]}
    settings.configure(
        INSTALLED_APPS=["ritornello.django"], TASKS={"default": backend | {"OPTIONS": options}}
    )
    django.setup()

    from django.tasks import task

    from ritornello.django import app

    for group in "abc":
        task_of(group, CASE["style"], "default")
    task_of("stuck", CASE["other_style"], "other")
else:
    app = ritornello.sync.App()
    limits = {name: "max" not in name or count for name, count in CASE["limits"].items()}
    start_job = function_of("job", CASE["style"], **limits)
    start_stuck = function_of("stuck", CASE["other_style"], **STUCK)


def start():
    for number, (deed, priority, group) in enumerate(CASE["jobs"]):
        if CASE["is_task"]:
            globals()[group].using(priority=-priority).enqueue(number, deed)
        else:
            start_job(number, deed, priority=priority, group=group or None)
    if CASE["stuck"]:
        (globals()["stuck"].enqueue if CASE["is_task"] else start_stuck)(-1, CASE["stuck"])

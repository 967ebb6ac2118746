"""Tasks of Django 6, with and without steps."""

import asyncio
import os
import sys
import time
from pathlib import Path

from django.db import transaction
from django.tasks import task

import ritornello
from ritornello.django import app
from tests.sdk.django.project.shop.models import Entry

done = []
broken = set()


class OutOfStock(Exception):
    pass


def note(text):
    done.append(text)
    if text in broken:
        raise OutOfStock(text)
    return text


@task
def echo(*args, **kwargs):
    return args, kwargs


@task
def record(text):
    return note(text)


@task
def fail_with_broken():
    note(min(broken))


@task(priority=5)
def write(text):
    with transaction.atomic():
        return Entry.objects.create(text=note(text)).pk


@task
async def write_async(text, pause_s=0):
    note(text)
    await asyncio.sleep(pause_s)
    return (await Entry.objects.acreate(text=text)).pk


@task
def misbehave(how):
    note(how)
    return sys.exit(3) if how == "exit" else {how}


@task(takes_context=True)
def with_steps(context):
    first = app.step(note, "first")
    app.sleep("1h")
    return first, app.step(note, "second"), context.attempt, context.task_result.id


@task(takes_context=True)
async def with_async_steps(context):
    first = await app.aio.step(note, "first")
    await app.aio.sleep("1h")
    return first, await app.aio.step(note, "second"), context.attempt, context.task_result.id


@task
def go_on_after_a_step():
    try:
        app.step(note, "first")
    except OutOfStock:
        app.step(note, "second")


@task
def later():
    note("try")
    if len(done) == 1:
        raise ritornello.Later("5m")


@task
def chain():
    ids = [record.enqueue("next").id]
    with transaction.atomic():
        ids.append(record.enqueue("next").id)
    note("chain")
    return ids


@task
async def chain_async():
    ids = [(await record.aenqueue("next")).id for _ in range(2)]
    note("chain")
    return ids


@task(takes_context=True)
def hang_once(context, folder):
    if context.attempt == 1:
        Path(folder, "pid").write_text(str(os.getpid()))
        Path(folder, "hangs").touch()
        time.sleep(300)
    return context.attempt


class Discontinued(OutOfStock):
    pass


def order(text):
    note(text)
    if text == "mead":
        raise Discontinued(text)
    return text


@task(max_attempts=30, repeat_ms="1m", repeat_cap_ms="4m", final=Discontinued)
def restock(text):
    return order(text)


@task(max_attempts=30, repeat_ms="1m", repeat_cap_ms="4m", final=Discontinued)
async def restock_async(text):
    return await app.aio.step(order, text)


@task(timeout=0.2)
async def dawdle():
    note("begun")
    await asyncio.Event().wait()


@task
async def hurry():
    app.emit("half done")
    try:
        async with asyncio.timeout(0.05):
            await asyncio.Event().wait()
    except TimeoutError:
        return note("cleaned up")


@task(timeout=1)
def block(path):
    Path(path).write_text(str(os.getpid()))
    time.sleep(300)


@task(max_attempts=2)
def crash():
    time.sleep(0.05)
    os.kill(os.getpid(), 9)


@task
def block_in_a_step():
    app.step.options(timeout=0.2)(time.sleep, 300)


@task(max_attempts=2)
def stand_by():
    time.sleep(0.5)


@task(max_attempts=2)
async def stand_by_async():
    await asyncio.sleep(0.5)

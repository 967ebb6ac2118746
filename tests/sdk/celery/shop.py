"""The tasks of the tests. They report in the file `log`, and wait for files, in the same folder."""

import json
import os
import signal
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Reject, SoftTimeLimitExceeded
from kombu import Queue
from kombu.common import Broadcast

import ritornello.celery  # noqa: F401

app = Celery("shop")
app.conf.task_queues = [Queue("celery"), Broadcast("everybody")]
app.conf.update(json.loads(os.environ["SHOP_SETTINGS"]))


def write(text):
    with Path("log").open("a", encoding="utf-8") as log:
        log.write(f"{text}\n")


def work(name, gate=None, *, seconds=0, blocks=False):
    write(name)
    time.sleep(seconds)
    while gate and not Path(gate).exists():
        if not blocks:
            time.sleep(0.02)
    write(f"{name} ended")


app.task(name="early")(work)
app.task(name="late", acks_late=True)(work)


@app.task(name="flaky", bind=True, acks_late=True, max_retries=5)
def flaky(self, gate=None):
    if gate:
        work("gated", gate)
    if self.request.retries < 5:
        raise self.retry(countdown=0.01)
    write("flaky")


@app.task(name="limited", soft_time_limit=1, acks_late=True)
def limited():
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        write("limited")


@app.task(name="rejecting", acks_late=True)
def rejecting():
    raise Reject(requeue=False)


@app.task(name="text")
def text(length):
    return "я" * length


@app.task(name="measure")
def measure(texts):
    write(f"{sum(map(len, texts))} letters")


@app.task(name="killer", acks_late=True)
def killer():
    os.killpg(0, signal.SIGKILL)


@signals.task_received.connect
def received(request, **_):
    write(f"{request.id} received")


@signals.task_revoked.connect
def revoked(request, **_):
    write(f"{request.id} revoked")


@signals.worker_ready.connect
def ready(**_):
    write("ready")

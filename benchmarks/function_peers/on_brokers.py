"""Tasks of Celery for `benchmarks.brokers`. Only the broker's settings are not the defaults."""

import json
import os
import signal
from collections.abc import Callable

from celery import Celery

from benchmarks.function_peers import marks

if os.environ["CELERY_BROKER_URL"].startswith("ritornello"):
    import ritornello.celery  # noqa: F401 - other brokers must not pay for its signal handler

app = Celery("brokers")
app.conf.update(json.loads(os.environ["BROKER_SETTINGS"]))


def _kill_once(marks_before: int) -> None:
    is_first = marks.count() == marks_before
    marks.leave(0)
    if is_first:
        os.killpg(os.getppid(), signal.SIGKILL)  # the worker, with all its children


def _start_of(name: str, *, acks_late: bool) -> Callable[..., object]:
    task = app.task(name=name, acks_late=acks_late)(marks.leave)
    return lambda number, **_: task.delay(number)


start = _start_of("early", acks_late=False)
start_late = _start_of("late", acks_late=True)
_killer = app.task(name="killer", acks_late=True)(_kill_once)


def start_killer() -> None:
    """Start a task that kills its first worker, as soon as another one is ready to take over."""
    while len(app.control.ping(limit=2)) < 2:
        pass
    _killer.delay(marks.count())

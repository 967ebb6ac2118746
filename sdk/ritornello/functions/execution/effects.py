"""Warns of effects outside of steps, which each replay repeats. Stops those of the app's client.

Django and SQLAlchemy report their statements through public hooks, so each worker watches those.
To see sends and subprocesses, the standard library must be patched. That is done only while
somebody develops. An audit hook would slow down all code, and miss sends on open connections.
"""

import asyncio
import re
import sys
import threading
from collections.abc import Callable, Iterable
from functools import cache, wraps
from importlib import import_module
from socket import AF_INET, AF_INET6, SOCK_STREAM, socket
from ssl import SSLSocket
from subprocess import Popen
from types import FrameType
from typing import Any

from ritornello.functions.execution.activation import Activation
from ritornello.functions.execution.context import current
from ritornello.functions.execution.frames import (
    Line,
    caller,
    caller_of,
    callers,
    callers_of_greenlet,
    is_of_program,
    line_of,
    module_of,
    package_of,
    qualified_name_of,
    stack_of_task,
    variables_of,
)
from ritornello.functions.execution.guard.watching import Finding, warn
from ritornello.functions.execution.own_thread import this_thread
from ritornello.functions.log import never_failing
from ritornello.runs.failures import is_suspension
from ritornello.sessions.bridge import running_loop
from ritornello.verdicts import Park

_REPEATED = (
    "{} {} outside of a step, so each replay does that again. Move the call into a step that "
    "returns only plain data, such as an id"
)
_WRITE = re.compile(r"\s*(insert|update|delete|merge|replace)\b", re.IGNORECASE)

# Logs, imports, exports of traces and questions about the machine may be repeated. Sentry and the
# rest of loguru and OpenTelemetry do not belong here: their wrappers also surround real mistakes.
_REPEATABLE = ("logging.", "loguru._handler.", "importlib.", "opentelemetry.sdk.", "platform.")
# These modules of ours only pass on the program's calls.
_PASSING_ON = (
    __name__,
    "ritornello.functions.execution.frames",
    "ritornello.functions.execution.own_thread",
    "ritornello.django.connections",
)


@cache
def watch_sends() -> None:
    """From now on, notice sends over TCP, and new subprocesses."""
    _call_before(socket, "send", _on_send)
    _call_before(socket, "sendall", _on_send)
    if hasattr(socket, "sendmsg"):  # `writelines` of asyncio uses it
        _call_before(socket, "sendmsg", _on_send)
    _call_before(SSLSocket, "send", _on_send)
    _call_before(Popen, "__init__", lambda _: _on_effect("starts a process"))


def _call_before(owner: type, name: str, notice: Callable[[Any], None]) -> None:
    method = getattr(owner, name)

    @wraps(method)
    def watched(self: object, /, *args: object, **kwargs: object) -> object:
        if _calling_run() is not None:
            notice(self)
        return method(self, *args, **kwargs)

    setattr(owner, name, watched)


@never_failing()
def _on_send(connection: socket) -> None:
    # Metrics and logs often use UDP or a Unix socket.
    if connection.type == SOCK_STREAM and connection.family in {AF_INET, AF_INET6}:
        _on_effect("uses the network")


@never_failing()
def watch_databases() -> None:
    """From now on, notice the writes of the ORMs that the program has imported."""
    if "django.db" in sys.modules:
        import_module("django.db.backends.signals").connection_created.connect(_watch_django)

    if (sqlalchemy := sys.modules.get("sqlalchemy")) is not None:
        # A new listener fails a query that is in another listener of its event. So avoid
        # `before_cursor_execute`, which Sentry and OpenTelemetry use.
        for event in ("do_execute", "do_executemany", "do_execute_no_params"):
            listener = sqlalchemy.engine.Engine, event, _on_sqlalchemy_statement
            if not sqlalchemy.event.contains(*listener):
                sqlalchemy.event.listen(*listener)


def _watch_django(connection: Any, **_: object) -> None:  # noqa: ANN401 - Django is optional
    # Ours comes first, because the end of an `execute_wrapper` block removes the last wrapper.
    if _on_django_statement not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _on_django_statement)


def _on_django_statement(execute: Callable[..., object], sql: object, *args: object) -> object:
    _on_statement(sql)
    return execute(sql, *args)


def _on_sqlalchemy_statement(_cursor: object, sql: object, *_: object) -> None:
    _on_statement(sql)


def _on_statement(sql: object) -> None:
    if _calling_run() is not None and isinstance(sql, str) and _WRITE.match(sql):
        _on_effect("writes to a database")


def on_client_write() -> None:
    """Call this before the client of an app writes. Parks a run whose replays would repeat it."""
    run = _calling_run()
    if run is None or not run.definition.access.backend.has_guard:
        return

    action = "writes with app.client()"
    is_replayed = run.has_operations or run.journal.has_steps_or_waits
    if not is_replayed or _is_repeatable(map(module_of, callers())):
        _on_effect(action, _line_of_write)
        return

    line = _line_of_write(run)
    reason = f"{_REPEATED.format(run.definition.name, action)} ({line.file}, line {line.number})"
    if threading.get_ident() != run.thread:
        run.warn_of_refusal(refusal := Park(reason))
        raise refusal
    run.park(reason)


def _is_repeatable(modules: Iterable[str]) -> bool:
    return any(f"{module}.".startswith(_REPEATABLE) for module in modules)


def _line_of_write(run: Activation) -> Line:
    for frame in callers():
        if is_of_program(frame, run.definition.package):
            return line_of(frame)
    # A call that is passed to `gather` or to a thread has no frame of the program.
    origin = run.definition.origin
    return Line(origin.file, origin.line)


def _calling_run() -> Activation | None:
    """The run whose own code is calling, in its thread or in a job for a pool. None in a step."""
    owner = current.get() or this_thread.job
    return None if owner is None else owner.activation


@never_failing()
def _on_effect(action: str, find_line: Callable[[Activation], Line] | None = None) -> None:
    run = _calling_run()
    if run is None:
        return

    # A function without operations is never replayed: it is like one step. Most tasks of Django
    # are such functions. So the first effect is only kept, until an operation follows.
    # As in `asyncio.sleep`
    has_slept = any(map(is_suspension, run.run_backend.view.history))
    is_replayed = run.has_operations or run.journal.has_operations or has_slept
    if not is_replayed and run.early_effect is not None:
        return

    line = (find_line or _line_to_blame)(run)
    if line is None:
        return
    name = run.definition.name
    finding = Finding(f"effect {line.number} of {name}", _REPEATED.format(name, action), line)
    if is_replayed:
        warn(run, *finding, code="effect_outside_step")
    else:
        run.early_effect = finding


def _line_to_blame(run: Activation) -> Line | None:
    """The program's line that causes the current effect. None if the effect is no mistake."""
    frames = [*callers(), *callers_of_greenlet()]
    job = this_thread.job
    modules = [*map(module_of, frames), *(job.modules if job else ())]
    if _is_repeatable(modules):
        return None

    package = run.definition.package
    innermost = next((frame for frame in frames if is_of_program(frame, package)), None)
    if innermost is None and job is None:
        return _line_of_wait_for(run)
    if _is_our_call(innermost):
        return None
    if innermost is not None:
        return line_of(innermost)

    # The thread of `to_thread(requests.post, url)` has no frame of the program.
    return job.line if job and job.line.number else None


def _line_of_wait_for(run: Activation) -> Line | None:
    """The program's line that awaits the current task through `asyncio.wait_for`."""
    task = None if running_loop() is None else asyncio.current_task()
    if task is None:
        return None

    for waiting in map(list, run.frames()):
        is_in_wait_for = waiting and qualified_name_of(waiting[-1]) == "wait_for"
        if is_in_wait_for and variables_of(waiting[-1])["fut"] is task:
            for frame in (*stack_of_task(task, run.thread), *reversed(waiting)):
                if _is_ours(frame):
                    return None
                if is_of_program(frame, run.definition.package):
                    return line_of(frame)
    return None


def _is_ours(frame: FrameType) -> bool:
    return package_of(frame) == "ritornello" and module_of(frame) not in _PASSING_ON


def _is_our_call(of_program: FrameType | None) -> bool:
    """Whether Ritornello stands between the effect and the program's innermost frame."""
    frame: FrameType | None = caller()
    while frame is not None and frame is not of_program:
        if _is_ours(frame):
            return True
        frame = caller_of(frame)
    return False

"""All uses of the inner parts of Celery and kombu. Read this file for each new version of them."""

from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import signals
from celery._state import _get_active_apps
from celery.exceptions import Ignore
from kombu import Message, serialization
from kombu.transport import TRANSPORT_ALIASES

WORKER_EXCHANGE = "C.dq2"  # that of `worker_direct`

# Says whether a task may begin. It is pickled, and called in the process of the task.
Check = Callable[[], bool]


def add_scheme(scheme: str, transport: str) -> None:
    TRANSPORT_ALIASES[scheme] = transport


def worker_queue(hostname: str) -> str:
    return f"{hostname}.dq2"


def is_control(exchange: str) -> bool:
    """Whether an exchange has commands for workers, or their replies."""
    return exchange.endswith(".pidbox")


def is_events(exchange: str) -> bool:
    names = (one.conf.event_exchange for one in list(_get_active_apps()) if one.configured)
    return exchange == "celeryev" or exchange in names


def is_for_results(queue: str) -> bool:
    """Whether this is the queue of the result backend `rpc://`."""
    return any(one.thread_oid == queue for one in list(_get_active_apps()))


def revoked_by(exchange: str, envelope: dict[str, Any]) -> list[str] | None:
    """The ids that a command revokes on all workers. None if it is no such revocation.

    The list is empty for a revocation by stamps. The command must be this process's own.
    """
    if not is_control(exchange) or exchange.startswith("reply."):
        return None
    kind = envelope["content-type"]
    body = serialization.loads(envelope["body"], kind, envelope["content-encoding"], accept=[kind])
    if body.get("destination") or body.get("pattern"):
        return None
    if body["method"] == "revoke_by_stamped_headers":
        return []
    if body["method"] not in {"revoke", "terminate"}:
        return None
    ids = body["arguments"].get("task_id")
    return [str(one) for one in ids] if isinstance(ids, list | tuple | set) else [str(ids)]


def revoke_here(task_id: str) -> None:
    """Let this worker discard a task, with all signals and the bookkeeping of chords."""
    from celery.worker import state  # noqa: PLC0415 - senders do not need the worker's modules

    state.revoked.add(task_id)


def check_before_tasks(check_for: Callable[[Message], Check | None]) -> None:
    """Put a check before each task without `acks_late`. No signal of Celery can stop a task."""

    def wrap_pool(sender: Any, **_: object) -> None:  # noqa: ANN401 - Celery has no types
        pool = sender.pool
        is_wrapped = getattr(pool.on_apply, "func", None) is _apply
        if not is_wrapped and sender.conninfo.transport.driver_type == "ritornello":
            pool.on_apply = partial(_apply, pool.on_apply, check_for)

    signals.task_received.connect(wrap_pool, weak=False)


def _apply(
    apply: Callable[..., object],
    check_for: Callable[[Message], Check | None],
    target: Callable[..., object],
    *args: object,
    **options: object,
) -> object:
    request: Any = getattr(options.get("accept_callback"), "__self__", None)
    if hasattr(request, "message") and not request.task.acks_late:
        check = check_for(request.message)
        if check is not None:
            target = partial(_checked, check, target)
    return apply(target, *args, **options)


def _checked(check: Check, target: Callable[..., object], *args: object, **more: object) -> object:
    if check():
        return target(*args, **more)
    try:
        raise Ignore  # noqa: TRY301 - `ExceptionInfo` needs a traceback
    except Ignore:
        return 1, ExceptionInfo(internal=True), 0  # what Celery returns for an ignored task

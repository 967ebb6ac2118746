"""All uses of Celery's inner parts. Read this file for each new version of Celery."""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, NamedTuple

from billiard.einfo import ExceptionInfo
from celery import signals
from celery._state import _get_active_apps, get_current_worker_task
from celery.app import amqp
from celery.exceptions import Ignore
from kombu import serialization
from kombu.transport import TRANSPORT_ALIASES

from ritornello.errors import Outcome

WORKER_EXCHANGE = "C.dq2"  # the exchange of Celery's setting `worker_direct`
_KILLED = False, None, None  # the pool `gevent` reports a killed task as this success


class Check(NamedTuple):
    why_not: Callable[[], Outcome | None]  # pickled, and called in the process of the task
    on_refused: Callable[[Outcome], None]  # called in the worker if the task has not begun


def add_scheme(scheme: str, transport: str) -> None:
    TRANSPORT_ALIASES[scheme] = transport


def worker_queue(hostname: str) -> str:
    return f"{hostname}.dq2"


def is_in_task() -> bool:
    return get_current_worker_task() is not None


def is_sending_link() -> bool:
    """Whether this is the send of a link or a chord's body. Celery 5.7 retries it on any error."""
    is_retried = getattr(amqp, "_callback_publish_retry", None)
    return is_retried is not None and bool(is_retried.get())


def is_control(exchange: str) -> bool:
    """Whether an exchange has commands for workers, or their replies."""
    return exchange.endswith(".pidbox")


def is_events(exchange: str) -> bool:
    names = (app.conf.event_exchange for app in list(_get_active_apps()) if app.configured)
    return exchange == "celeryev" or exchange in names


def durable_setting_of(queue: str) -> str | None:
    """The name of the setting that makes this queue of commands, replies or events durable."""
    for conf in [app.conf for app in list(_get_active_apps()) if app.configured]:
        if conf.control_queue_durable and is_control(queue):
            return "control_queue_durable"
        if conf.event_queue_durable and queue.startswith(f"{conf.event_queue_prefix}."):
            return "event_queue_durable"
    return None


def is_for_results(queue: str) -> bool:
    """Whether this is the queue of the result backend `rpc://`."""
    return any(app.thread_oid == queue for app in list(_get_active_apps()))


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
    return [str(task_id) for task_id in ids] if isinstance(ids, list | tuple | set) else [str(ids)]


def revoke_here(task_id: str) -> None:
    """Let this worker discard a task, with all signals and the bookkeeping of chords."""
    from celery.worker import state  # noqa: PLC0415 - senders do not need the worker's modules

    state.revoked.add(task_id)


def allow_mingle() -> None:
    """Let a new worker ask the others for their revocations, as it does with Redis."""

    def allow(**_: object) -> None:
        from celery.worker.consumer import Mingle  # noqa: PLC0415 - senders do not need it

        Mingle.compatible_transports.add("ritornello")

    signals.worker_init.connect(allow, weak=False)


def check_before_tasks(
    check_for: Callable[..., Check | None], on_received: Callable[[Any], None]
) -> None:
    """Put a check before each task of a worker's pool. No signal of Celery can stop a task.

    `on_received` gets the message of each task that will pass `check_for` before it begins.
    """

    def wrap_pool(sender: Any, request: object = None, **_: object) -> None:
        if hasattr(request, "execute_using_pool"):  # other strategies have their own requests
            on_received(getattr(request, "message", None))
        pool = sender.pool
        is_wrapped = getattr(pool.on_apply, "func", None) is apply
        if not is_wrapped and sender.conninfo.transport.driver_type == "ritornello":
            pool.on_apply = partial(apply, pool.on_apply, pool.options)

    def apply(original: Any, defaults: Any, target: Any, *args: Any, **options: Any) -> object:
        request: Any = getattr(options.get("accept_callback"), "__self__", None)
        if hasattr(request, "message"):
            limits = (
                options.get(name) or defaults.get(name) for name in ("timeout", "soft_timeout")
            )
            limit_s = min(filter(None, limits), default=inf)
            check = check_for(request.message, acks_late=request.task.acks_late, limit_s=limit_s)
            if check is not None:
                target = partial(_begin, check.why_not, target)
                options["callback"] = partial(_end, request, check, options["callback"])
        return original(target, *args, **options)

    signals.task_received.connect(wrap_pool, weak=False)


def _begin(why_not: Callable[[], Outcome | None], target: Any, *args: Any, **more: Any) -> object:
    return why_not() or target(*args, **more)


def _end(request: Any, check: Check, callback: Callable[[object], object], returned: Any) -> object:
    # Compare with `is` too, because `0 == False`, and 0 means that Celery has skipped a duplicate.
    if returned == _KILLED and returned[0] is False:
        request.reject(requeue=True)  # does nothing after a revocation, or without `acks_late`
    elif isinstance(returned, Outcome):
        check.on_refused(returned)
        try:
            raise Ignore  # noqa: TRY301 - `ExceptionInfo` needs a traceback
        except Ignore:
            # Celery returns this tuple for an ignored task.
            returned = 1, ExceptionInfo(internal=True), 0
    return callback(returned)

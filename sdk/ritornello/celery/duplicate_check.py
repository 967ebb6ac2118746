"""The last check before a task begins, which keeps it from running twice.

Celery acknowledges a task without `acks_late` while it already runs. If the worker dies before that
is committed, the task comes back. So the process that will run the task removes its session first.
The epoch lets only one process succeed.
"""

import threading
from functools import partial
from weakref import WeakValueDictionary

from kombu import Message

from ritornello.celery import queues
from ritornello.celery.broker import Broker
from ritornello.celery.internals import Check
from ritornello.celery.receiving import Delivery
from ritornello.common.clock import now_s
from ritornello.common.log import Log
from ritornello.errors import LeaseLost, Outcome, RitornelloError, SessionNotFound
from ritornello.limits import REMEMBER_SLACK_S
from ritornello.sessions.bridge import run
from ritornello.sessions.calls import Calls

_log = Log("ritornello.celery")

# The wait for a removal counts in the task's time limit, so it must be short.
_WAIT_S = 5.0
_WAIT_PER_LIMIT = 0.2
_DOUBT_S = 120.0  # how long the worker tries to learn the outcome of an unanswered removal

_late: WeakValueDictionary[str, Delivery] = WeakValueDictionary()  # `acks_late` tasks, by tag


def on_received(message: Message | None) -> None:
    """Note that a task is only prefetched, until `check_for` is called."""
    if delivery := getattr(message, "delivery", None):
        delivery.held.is_unstarted = True


def check_for(message: Message, *, acks_late: bool, limit_s: float) -> Check | None:
    delivery: Delivery | None = getattr(message, "delivery", None)
    if delivery is None:  # a broadcast
        return None

    broker = message.channel.broker
    held = delivery.held
    held.is_unstarted = False
    if acks_late:
        _late[delivery.tag] = delivery
        return Check(partial(_refuse_if_lost, delivery.tag), lambda _: None)

    delivery.is_handed_over = True
    wait_s = min(_WAIT_S, limit_s * _WAIT_PER_LIMIT)
    remove = partial(_try_to_remove, broker, held.id, held.epoch, wait_s)
    return Check(remove, partial(_give_back, broker, delivery, message.headers, now_s()))


def _refuse_if_lost(tag: str) -> Outcome | None:
    """Refuse a task whose lease is lost. The pool `threads` keeps such tasks after a reconnect."""
    delivery = _late.get(tag)
    return Outcome.NOT_APPLIED if delivery and delivery.held.is_gone else None


def _try_to_remove(broker: Broker, id: str, epoch: int, wait_s: float) -> Outcome | None:
    try:
        _remove(broker, id, epoch, wait_s)
    except Exception as error:  # noqa: BLE001 - also the task's soft time limit
        return getattr(error, "outcome", Outcome.UNKNOWN)
    return None


def _remove(broker: Broker, id: str, epoch: int, wait_s: float) -> None:
    bridge = broker.client._bridge
    fields = {"op": "remove", "id": id, "epoch": epoch, "remember_for": _DOUBT_S + REMEMBER_SLACK_S}
    run(bridge.ask(Calls(bridge.core.options).once(fields, f"begin-{id}.{epoch}", wait_s)))


def _give_back(
    broker: Broker, delivery: Delivery, headers: queues.Headers, since_s: float, why: Outcome
) -> None:
    _log.warning(
        "%s is not started now: the cluster did not confirm its delivery",
        delivery.name,
        extra={"code": "celery_task_unconfirmed"},
    )
    if why is Outcome.UNKNOWN:
        send_again = partial(_send_again, broker, delivery, headers, since_s)
        threading.Thread(target=send_again, daemon=False).start()
    elif not delivery.held.is_gone:
        delivery.give_back()


def _send_again(
    broker: Broker, delivery: Delivery, headers: queues.Headers, since_s: float
) -> None:
    """Repeat a removal to learn its outcome. If it succeeds, only this worker has the task."""
    view = delivery.view
    try:
        _remove(broker, view.id, delivery.held.epoch, _DOUBT_S)
        queues.create(broker, view.theme, view.data, headers, view.priority)
    except LeaseLost:
        pass  # the task has returned to its queue by itself
    except RitornelloError as error:
        # A missing session proves something only for a while: after a long freeze of this worker,
        # the cluster has forgotten who removed the session.
        if isinstance(error, SessionNotFound) and now_s() - since_s < _DOUBT_S:
            return  # another worker has done the task
        _log.error(
            "%s has not begun, and may be lost: %s",
            delivery.name,
            error,
            extra={"code": "celery_task_lost"},
        )

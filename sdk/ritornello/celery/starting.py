"""Keeps a task without `acks_late` from running twice.

Celery acknowledges such a task while it already runs. If the worker dies before that is committed,
the task comes back. So the process that will run the task removes its session first. The epoch lets
only one process succeed.
"""

import logging
from functools import partial

from kombu import Message

from ritornello.celery.broker import Broker
from ritornello.celery.internals import Check
from ritornello.errors import Outcome

_log = logging.getLogger("ritornello.celery")

# How long a removal is repeated in an outage. The cluster must remember each one for that long.
_PATIENCE_S = 120.0


def check_for(message: Message) -> Check | None:
    """Leave the removal of a task's session to the returned function. A broadcast has none."""
    delivery = getattr(message, "delivery", None)
    if delivery is None:
        return None
    delivery.is_handed_over = True
    held = delivery.held
    return partial(_remove, message.channel.broker, held.id, held.epoch, delivery.name)


def _remove(broker: Broker, id: str, epoch: int, name: str) -> bool:
    try:
        broker.client.remove(id, epoch=epoch, timeout=_PATIENCE_S)
    except Exception as error:  # noqa: BLE001 - also the task's soft time limit
        if getattr(error, "outcome", None) is Outcome.NOT_APPLIED:
            _log.warning("%s does not begin, because this worker has lost it: %s", name, error)
        else:
            _log.error("%s does not begin, and may be lost without acks_late: %r", name, error)
        return False
    return True

"""Tells a schedule that its worker has given up from a cancelled one, which stays removed."""

from ritornello_api.node.gateway import Gateway
from ritornello_api.schemas.requests import Remove
from ritornello_state.operations import Abandon, Received


def abandon_of(
    gateway: Gateway, request: Remove, held: dict[int, int]
) -> Abandon | Received | None:
    """The operation, if a connection removes a schedule that it holds."""
    target = request.target
    session_id = target if isinstance(target, int) else gateway.session_id(target)
    if session_id not in held or not gateway.is_schedule(session_id):
        return None
    epoch = held[session_id]
    if request.epoch != epoch or request.idempotency_key:
        return None
    abandon = Abandon(session_id, epoch, request.if_revision)
    return abandon if request.received is None else Received(tuple(request.received), abandon)

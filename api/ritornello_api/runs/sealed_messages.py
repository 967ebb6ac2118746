"""Refuses a plaintext message to a sealed run, before it gets into the log."""

from ritornello_api.node.gateway import Gateway
from ritornello_api.schemas import requests
from ritornello_api.schemas.conversions import chunk_of
from ritornello_api.schemas.problems import bad_request
from ritornello_runs.values import is_sealed_run, reference_in
from ritornello_state.operations import Target

_RESERVED = "ritornello."  # cancellations and answers are never sealed
_WITHOUT_VALUE = (b"", b"true")
_IS_SEALED = (
    "the run is sealed, and the server has no secret: send the message from Python code that has "
    "the run's secret and sealed=True, or with `ritornello runs send`"
)


def refuse_clear_messages(
    gateway: Gateway, request: requests.Request, target: Target | None = None
) -> None:
    """Check a request or transaction. `target` is that of an HTTP path. Raises `Refusal`."""
    if isinstance(request, requests.Txn):
        for operation in request.operations:
            refuse_clear_messages(gateway, operation)
    elif isinstance(request, requests.Send):
        session_id = gateway.session_id(request.target if target is None else target)
        is_sealed = session_id and is_sealed_run(gateway.first_chunk(session_id))
        if is_sealed and _has_clear_data(request):
            raise bad_request(_IS_SEALED)


def _has_clear_data(send: requests.Send) -> bool:
    if send.start and not is_sealed_run(send.start):
        return True
    data = chunk_of(send.data, send.text)
    if send.name.startswith(_RESERVED) or data.strip() in _WITHOUT_VALUE:
        return False
    return reference_in(data) is None

"""Checks the requests of clients that have the scope `enqueue`, but not `operate`.

Such a client only adds work. It gets no session, changes none, and writes no journal of a run.
"""

from ritornello_api.node.gateway import Gateway
from ritornello_api.schemas import requests
from ritornello_api.schemas.conversions import chunk_of
from ritornello_api.schemas.identifiers import may_be_named, theme_number
from ritornello_api.security import Forbidden, Principal, Scope
from ritornello_api.security.principals import theme_of_steps
from ritornello_runs.records import KEPT_STEPS, call_of
from ritornello_state.operations import Target

_RESERVED = "ritornello."  # begins the names of cancellations and answers


def check_enqueuing(
    gateway: Gateway, principal: Principal, request: requests.Request, target: Target | None = None
) -> None:
    """Raise `Refusal` unless the client's scope allows a change. `target` is that of a path."""
    if principal.may(Scope.OPERATE):
        return
    match request:
        case requests.Txn() if principal.has_enqueue:
            for operation in request.operations:
                check_enqueuing(gateway, principal, operation)
        case requests.New() if principal.has_enqueue:
            _check_new(gateway, request)
        case requests.Send() if principal.has_enqueue:
            _check_send(gateway, request, request.target if target is None else target)
        case _:
            principal.require(Scope.OPERATE)


def _check_new(gateway: Gateway, new: requests.New) -> None:
    if new.repeat_after is None:
        raise _forbidden("hold a session: send repeat_after=0 to store it for a worker")
    if new.on_conflict == "bring_forward":
        raise _forbidden("change a session, as on_conflict=bring_forward does")
    _check_first_chunk(gateway, new.theme, chunk_of(new.data, new.text))


def _check_send(gateway: Gateway, send: requests.Send, target: Target) -> None:
    if send.name.startswith(_RESERVED):
        raise _forbidden(f"send a message whose name begins with {_RESERVED}")
    if send.start is not None and isinstance(target, tuple):
        _check_first_chunk(gateway, target[0], send.start)


def _check_first_chunk(gateway: Gateway, theme: int, chunk: bytes) -> None:
    # A call is a run even if its function is not declared yet, or this node has not heard of it.
    call = call_of(chunk)
    is_run = call is not None and theme_number(call.function) == theme
    if is_run or gateway.is_declared(theme) or _keeps_steps(gateway, theme):
        raise _forbidden(
            "write data into the theme of a function: use POST /v1/functions/{function}/runs"
        )


def _keeps_steps(gateway: Gateway, theme: int) -> bool:
    """Whether a function keeps its steps in this theme. The cluster may lack the theme's name."""
    name = gateway.state.theme_name(theme)
    if name or not may_be_named(theme):
        return name.startswith(KEPT_STEPS)
    functions = map(gateway.state.theme_name, gateway.state.functions)
    return theme in map(theme_of_steps, functions)


def _forbidden(action: str) -> Forbidden:
    return Forbidden(f"a token with the scope 'enqueue' cannot {action}")

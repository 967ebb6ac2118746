"""Finds the type of a handler's payload, and passes the payload to the handler."""

import inspect
import logging
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any, get_args, get_origin, get_type_hints

from ritornello.sessions.session_base import HeldSession
from ritornello.values.data import InvalidPayload, PayloadType
from ritornello.values.encoding import name_of
from ritornello.verdicts import Park

_log = logging.getLogger("ritornello.worker")

if sys.version_info >= (3, 14):
    from annotationlib import Format

    # `Session` may be imported only for type checkers.
    _signature = partial(inspect.signature, annotation_format=Format.FORWARDREF)
else:
    _signature = inspect.signature


def payload_type_of(
    call: Callable[..., Any], given: object, *, is_batch: bool
) -> PayloadType | None:
    """The type of a handler's payload, or None without one. `given` is the option `payload`.

    Raises TypeError.
    """
    name = name_of(call)
    signature = _signature(call, follow_wrapped=False)

    # A default value or a wrapper may supply a second argument. Such a handler has no payload.
    if given is None and _accepts(signature, 1):
        return None
    if not _accepts(signature, 2):
        if given is not None:
            raise TypeError(f"with payload=, {name} must take the session and the payload")
        raise TypeError(
            f"the handler {name} must take one argument, the session, or two: the session and "
            "its payload"
        )
    if given is not None:
        return PayloadType(given, name)
    annotation = _annotation_of(call, signature)
    return PayloadType(_element_of(annotation, name) if is_batch else annotation, name)


def _element_of(annotation: object, name: str) -> object:
    """The type of one payload, from the annotation of a batch's payloads."""
    if annotation is Any:
        return Any
    if (get_origin(annotation) or annotation) not in (list, Sequence, Collection, Iterable):
        single = getattr(annotation, "__name__", "...")
        raise TypeError(
            f"with batch=, {name} gets a list of payloads: annotate it as list[{single}]"
        )
    return next(iter(get_args(annotation)), Any)


def _accepts(signature: inspect.Signature, count: int) -> bool:
    try:
        signature.bind(*[None] * count)
    except TypeError:
        return False
    return True


def _annotation_of(call: Callable[..., Any], signature: inspect.Signature) -> object:
    """Evaluate only the payload's annotation, because the others may be for type checkers."""
    _, payload, *_ = signature.parameters.values()
    wrapped = _signature(call)
    if payload.annotation is payload.empty and len(wrapped.parameters) == len(signature.parameters):
        _, payload, *_ = wrapped.parameters.values()  # a wrapper may have renamed the parameter
    if payload.annotation is payload.empty:
        return Any

    function = inspect.unwrap(call.func if isinstance(call, partial) else call)
    names = getattr(function, "__globals__", None) or vars(sys.modules[function.__module__])
    only_payload = SimpleNamespace(__annotations__={"payload": payload.annotation})
    try:
        return get_type_hints(only_payload, names, include_extras=True)["payload"]
    except NameError as error:
        raise TypeError(
            f"cannot read the type of the payload of {name_of(call)}: {error}. Define or import "
            "it at the top of the module, or pass it as payload="
        ) from error


def with_payload(call: Callable[..., Any], payload_type: PayloadType) -> Callable[[Any], Any]:
    """Wrap a handler of either style, so that it takes only the session."""

    @wraps(call)
    def call_with_payload(session: HeldSession) -> object:
        return call(session, read_payload(session, payload_type))

    return call_with_payload


def read_payload(session: HeldSession, payload_type: PayloadType) -> object:
    """Decode a session's payload. Raises `Park` if it is invalid."""
    session.payload_type = payload_type
    chunks = session.view.chunks
    try:
        return payload_type.read(chunks[0] if chunks else b"")
    except InvalidPayload as fault:
        reason = f"invalid payload: {fault}"
        _log.error("parking %s: %s", session.log_label, reason)
        raise Park(reason) from None

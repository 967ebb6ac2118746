"""Finds the types of a handler's payload and result, and passes the payload to the handler."""

import inspect
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import wraps
from types import NoneType, UnionType
from typing import Any, NoReturn, Union, get_args

from ritornello.common.interruptions import LaterBase
from ritornello.common.log import Log
from ritornello.fields import Theme
from ritornello.sessions.session_base import HeldSession
from ritornello.values.annotations import evaluate, signature_of
from ritornello.values.class_marks import split_mark
from ritornello.values.data import InvalidPayload, PayloadType, is_structured_class
from ritornello.values.encoding import UnknownType, check_supported, encode, name_of
from ritornello.values.kinds import arguments_of, class_of, resolved
from ritornello.verdicts import Park, Verdict

_log = Log("ritornello.worker")


def payload_type_of(
    call: Callable[..., Any], given: object, *, is_batch: bool
) -> PayloadType | None:
    """The type of a handler's payload, or None without one. `given` is the option `payload`.

    Raises TypeError.
    """
    name = name_of(call)
    signature = signature_of(call, follow_wrapped=False)
    check_supported(_annotated_result_of(call, is_batch=is_batch), f"the result of {name}")

    if is_batch:
        _check_sessions(call, signature)
    elif given is not None or not _accepts(signature, 1) or not hasattr(call, "__wrapped__"):
        # A wrapper may turn the session into the argument that its function expects.
        _check_session(call, signature)

    if given is None and _accepts(signature, 1) and _second_parameter(signature) is None:
        _check_wrapper(call, signature)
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
    annotation = _annotation_of(call, signature, 1)
    if not is_batch and _is_list(annotation) and _list_in_first_place(call, signature):
        raise TypeError(f"{name} takes a list of sessions, so it needs batch=N")
    return PayloadType(_element_of(annotation, name) if is_batch else annotation, name)


def _second_parameter(signature: inspect.Signature) -> inspect.Parameter | None:
    later = [*signature.parameters.values()][1:]
    return next((one for one in later if one.kind <= one.POSITIONAL_OR_KEYWORD), None)


def _check_wrapper(call: Callable[..., Any], signature: inspect.Signature) -> None:
    """A wrapper with `*args` may supply the second argument. If not, a default would hide that."""
    second = _second_parameter(signature_of(call))
    if second is not None and second.default is not second.empty and _accepts(signature, 2):
        raise TypeError(
            f"a decorator hides whether {second.name} is the payload of {name_of(call)}: pass its "
            f"type as payload=, or write (session, *, {second.name}=...)"
        )


def _is_list(annotation: object) -> bool:
    return class_of(annotation) in (list, Sequence, Collection, Iterable)


def _list_in_first_place(call: Callable[..., Any], signature: inspect.Signature) -> object:
    """The first parameter's annotation if it is a list, and can be evaluated."""
    with suppress(Exception):
        if _is_list(annotation := _annotation_of(call, signature, 0)):
            return annotation
    return None


def _check_session(call: Callable[..., Any], signature: inspect.Signature) -> None:
    """Refuse a handler that expects its payload before its session."""
    kind = None
    with suppress(Exception):
        kind = _annotation_of(call, signature, 0)
    if isinstance(kind, type) and (kind in (str, int, bytes) or is_structured_class(kind)):
        raise TypeError(
            f"the first parameter of {name_of(call)} gets the session: write (session, "
            f"payload: {kind.__name__})"
        )


def _check_sessions(call: Callable[..., Any], signature: inspect.Signature) -> None:
    """Refuse a batch handler that expects its payloads in the place of its sessions."""
    for kind in arguments_of(_list_in_first_place(call, signature)):
        if isinstance(kind, type) and is_structured_class(kind):
            raise TypeError(
                f"the first parameter of {name_of(call)} gets the sessions: write (sessions, "
                f"payloads: list[{kind.__name__}])"
            )


def _element_of(annotation: object, name: str) -> object:
    """The type of one payload, from the annotation of a batch's payloads."""
    if annotation is Any:
        return Any
    if not _is_list(annotation):
        single = getattr(annotation, "__name__", "...")
        raise TypeError(
            f"with batch=, {name} gets a list of payloads: annotate it as list[{single}]"
        )
    return next(iter(arguments_of(annotation)), Any)


def _accepts(signature: inspect.Signature, count: int) -> bool:
    try:
        signature.bind(*[None] * count)
    except TypeError:
        return False
    return True


def _annotation_of(call: Callable[..., Any], signature: inspect.Signature, position: int) -> object:
    """Evaluate only one annotation, because the others may be for type checkers."""
    payload = [*signature.parameters.values()][position]
    wrapped = signature_of(call)
    if payload.annotation is payload.empty and len(wrapped.parameters) == len(signature.parameters):
        payload = [*wrapped.parameters.values()][position]  # a wrapper may have renamed it
    if payload.annotation is payload.empty:
        return Any

    try:
        return resolved(evaluate(payload.annotation, call))
    except (AttributeError, NameError) as error:
        raise TypeError(
            f"cannot read the type of the payload of {name_of(call)}: {error}. Define or import "
            "it at the top of the module, or pass it as payload="
        ) from error


def result_type_of(call: Callable[..., Any], *, is_batch: bool) -> object:
    """The type of one job's result."""
    kind = _annotated_result_of(call, is_batch=is_batch)
    try:
        check_supported(kind, "its type")  # its class may have been defined after the handler
    except TypeError as error:
        return UnknownType(f"it is kept, but {error}")
    return kind


def _annotated_result_of(call: Callable[..., Any], *, is_batch: bool) -> object:
    """The handler's return annotation, without its verdicts."""
    annotation = signature_of(call).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    try:
        kinds = _members_of(evaluate(annotation, call))
        if is_batch:
            elements = [_element_of(kind, name_of(call)) for kind in kinds if _is_list(kind)]
            if NoneType in kinds:  # it applies to each job
                elements.append(NoneType)
            kinds = [kind for element in elements for kind in _members_of(element)]
    except Exception as error:  # noqa: BLE001 - it may name only verdicts, so the handler must run
        return UnknownType(
            f"it is kept, but the return annotation of {name_of(call)} cannot be read: {error}. If "
            "a name is imported only for type checkers, use `lazy import` or `lazy from` instead"
        )

    results = [kind for kind in kinds if kind not in get_args(Verdict) and not _is_later(kind)]
    if results in ([], [NoneType]) or Any in results or object in results:
        return Any
    return Union[*results]


def accepts_none(result_type: object) -> bool:
    try:
        encode(None, result_type, "a result")
    except TypeError:
        return False
    return True


def explain_missing_new(call: Callable[..., Any], theme: Theme) -> None:
    """A handler without a payload stays a plain function. Let its `new` say what to write."""

    def refuse(*_args: object, **_kwargs: object) -> NoReturn:
        raise TypeError(
            f"{name_of(call)} has no payload, so it cannot enqueue jobs. Give it a second "
            f"parameter, or write app.client().new({theme!r}, after=0)"
        )

    if inspect.isfunction(call):
        for name in ("new", "new_many"):
            vars(call).setdefault(name, refuse)


def _members_of(kind: object) -> Sequence[object]:
    """Unlike `members_of`, this keeps a union whole if it has metadata, such as a discriminator."""
    kind = resolved(kind)
    if not isinstance(kind, UnionType):
        return [kind]
    return [member for argument in get_args(kind) for member in _members_of(argument)]


def _is_later(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, LaterBase)


def with_payload(call: Callable[..., Any], payload_type: PayloadType) -> Callable[[Any], Any]:
    """Wrap a handler of either style, so that it takes only the session."""

    @wraps(call)
    def call_with_payload(session: HeldSession) -> object:
        try:
            payload = read_payload(session, payload_type)
        except Park as parked:
            log_invalid(session, parked)
            raise
        return call(session, payload)

    return call_with_payload


def read_payload(session: HeldSession, payload_type: PayloadType) -> object:
    """Decode a session's payload. Raises `Park` if it is invalid."""
    session._payload_type = payload_type
    chunks = session._view.chunks
    if len(chunks) > 1 and _can_tell_from_progress(session, payload_type):
        session._unread_payloads = [
            chunk for chunk in chunks[1:] if _is_payload(chunk, payload_type)
        ]
    try:
        return payload_type.read(split_mark(chunks[0])[1] if chunks else b"")
    except InvalidPayload as fault:
        raise Park(f"invalid payload: {fault}") from None


def _can_tell_from_progress(session: HeldSession, payload_type: PayloadType) -> bool:
    """A type that requires no field also accepts what an earlier attempt has appended."""
    if not session._may_have_progress:
        return True
    return not any(_is_payload(empty, payload_type) for empty in (b"{}", b"[]"))


def _is_payload(chunk: bytes, payload_type: PayloadType) -> bool:
    """Whether a producer may have appended this chunk, as with `bring_forward`."""
    if split_mark(chunk)[0] is not None:  # saved progress
        return False
    try:
        payload_type.read(chunk)
    except Exception:  # noqa: BLE001 - a user's class may refuse other data with any error
        return False
    return True


def log_invalid(session: HeldSession, parked: Park) -> None:
    label = session._log_label
    _log.error("parking %s: %s", label, parked.reason, extra={"code": "payload_invalid"})

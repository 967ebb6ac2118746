"""The client's errors, as kombu expects them."""

from collections.abc import Iterator
from contextlib import contextmanager

from kombu.exceptions import OperationalError

from ritornello.errors import Outcome, RitornelloError

STORE_ELSEWHERE = "Store large arguments elsewhere, and results too, and pass their address"


class ConnectionLost(ConnectionError):
    """Makes kombu or the worker connect again, and repeat what it was doing."""


class MaybeStored(OperationalError):
    """A send has failed, but sending the message again could store two copies."""


@contextmanager
def repeatable() -> Iterator[None]:
    """Convert the errors of a request that kombu may safely repeat."""
    try:
        yield
    except RitornelloError as error:
        kind = ConnectionLost if error.retryable else OperationalError
        text = str(error).replace("token='rit_...'", "ritornello://:TOKEN@HOST")
        text = text.replace("use http", "use ritornello")  # also turns https into ritornellos
        raise kind(f"Ritornello: {text}") from error


@contextmanager
def sending(*, is_partly_stored: bool = False) -> Iterator[None]:
    """Convert the errors of a send, so that kombu does not retry it.

    The client has retried already, and a retry by kombu could store two copies.
    """
    try:
        yield
    except RitornelloError as error:
        is_unknown = is_partly_stored or error.outcome is Outcome.UNKNOWN
        verb = "may have been" if is_unknown else "was not"
        text = f"the message {verb} stored in Ritornello: {error}"
        limit = getattr(error, "limit", "")
        if error.code == "too_large" or limit in {"chunk_bytes", "session_bytes"}:
            text += f". {STORE_ELSEWHERE}"
        elif "repeat_after" in text:
            text += ". A delay can be up to ten years"
        raise (MaybeStored if is_unknown else OperationalError)(text) from error

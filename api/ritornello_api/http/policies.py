"""A theme's policy in requests and responses, where some values have names."""

from collections.abc import Iterable
from typing import Any, Literal, get_args

from msgspec import defstruct

from ritornello_api.http.settings import settings_type
from ritornello_state.policy import POLICY_RANGES

BackoffName = Literal["fixed", "exponential"]
HistoryName = Literal["auto", "off", "summary", "keep", "full"]
# Settings whose values have names, in the order of their numbers
_TYPES: dict[str, Any] = {"backoff": BackoffName, "history": HistoryName}
_NAMES = {name: get_args(literal) for name, literal in _TYPES.items()}


PolicyView: Any = defstruct(
    "PolicyView",
    [(name, _TYPES.get(name, int)) for name in POLICY_RANGES],
    namespace={
        "__doc__": "A theme's policy for retries, leases and limits. A limit of 0 means no limit."
    },
)


# The cluster checks whether numbers are in range, and its errors name the range.
PolicyFields: Any = settings_type(
    "PolicyFields", POLICY_RANGES, "The settings of a policy to change.", **_TYPES
)


def with_names(settings: Iterable[tuple[str, int]]) -> dict[str, Any]:
    return {name: _NAMES[name][value] if name in _NAMES else value for name, value in settings}


def with_numbers(settings: dict[str, Any]) -> tuple[tuple[str, int], ...]:
    return tuple(
        (name, _NAMES[name].index(value) if name in _NAMES else value)
        for name, value in settings.items()
    )

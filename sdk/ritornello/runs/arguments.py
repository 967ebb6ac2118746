"""Compares the arguments of two starts, for callers that do not have the function's code."""

from collections.abc import Sequence
from decimal import Decimal

import msgspec

from .records import Call

_decode = msgspec.json.Decoder(float_hook=Decimal).decode


def differ(first: Call, second: Call, names: Sequence[str]) -> bool:
    """Whether the calls are known to have different arguments.

    `names` are the parameters that can be passed by position. Defaults are unknown here, so an
    argument that one call omits makes no difference. Neither do large or sealed arguments.
    """
    ours = _by_name(first, names)
    theirs = _by_name(second, names)
    return any(_differ(ours[name], theirs[name]) for name in ours.keys() & theirs.keys())


def _by_name(call: Call, names: Sequence[str]) -> dict[str | int, msgspec.Raw]:
    if isinstance(call.args, str):
        return {}
    places: list[str | int] = [*names, *range(len(call.args))]
    return {**dict(zip(places, call.args, strict=False)), **call.kwargs}  # type: ignore[dict-item]


def _differ(first: msgspec.Raw, second: msgspec.Raw) -> bool:
    return bool(first != second and _decode(first) != _decode(second))

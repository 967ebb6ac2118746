"""Liveness and readiness checks."""

from collections.abc import Sequence
from typing import Literal

from aiohttp import web
from msgspec import Struct

from ritornello_api.http.calls import Call


class HealthAnswer(Struct, kw_only=True, omit_defaults=True):
    """The result of all checks. `checks` explains each failed check."""

    status: Literal["ok", "failing"]
    checks: dict[str, str]
    warnings: list[str] = []  # codes of the cluster's warnings; `GET /v1/cluster` explains them


async def live(call: Call) -> web.Response:
    """Check liveness: whether this process works, regardless of the cluster."""
    return _answer(call, call.front.health.live())


async def ready(call: Call) -> web.Response:
    """Check readiness: whether this node can serve requests."""
    # Send only the codes of the warnings, because this request needs no token.
    return _answer(call, call.front.health.ready(), call.front.warnings.lasting)


def _answer(call: Call, failing: dict[str, str], warnings: Sequence[str] = ()) -> web.Response:
    status: Literal["ok", "failing"] = "failing" if failing else "ok"
    answer = HealthAnswer(status=status, checks=failing, warnings=list(warnings))
    return call.answer(answer, 503 if failing else 200)

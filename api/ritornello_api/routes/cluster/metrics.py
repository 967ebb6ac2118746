"""Serves the metrics of `ritornello_api.telemetry.metrics` to Prometheus."""

from aiohttp import web

from ritornello_api.http.calls import Call
from ritornello_api.http.credentials import principal_of
from ritornello_api.security import Scope
from ritornello_api.telemetry.metrics import CONTENT_TYPE


async def show(call: Call) -> web.Response:
    """Read all metrics of this node, in Prometheus text format."""
    await call.no_body()
    metrics = call.front.metrics
    if not metrics.is_open:
        # Check the token here, not in the route, because a server that listens only on loopback
        # requires none.
        principal = principal_of(call.request, call.front)
        principal.require(Scope.READ)
        principal.require_all_themes()
    return web.Response(body=await metrics.scrape(), headers={"Content-Type": CONTENT_TYPE})

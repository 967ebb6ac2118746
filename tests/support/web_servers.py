"""A web server with a test's own handlers, which stands in for a node or a collector."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiohttp import web


@asynccontextmanager
async def web_server(route: web.RouteDef, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Serve a route on a free port of 127.0.0.1, and yield the port."""
    app = web.Application()
    app.add_routes([route])
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()

"""Refuses HTTP redirects.

To follow a redirect, aiohttp removes the token if the address is another one, and turns a POST into
a GET. So the server would refuse the request for a misleading reason.
"""

from types import SimpleNamespace
from urllib.parse import urljoin, urlsplit

import aiohttp

from ritornello.errors import ProtocolError

_API = "/v1/"  # all paths of the server begin with this


def refusing() -> aiohttp.TraceConfig:
    """The configuration with which a `ClientSession` raises `ProtocolError` for a redirect.

    `ws_connect` has no parameter for this.
    """
    config = aiohttp.TraceConfig()
    config.on_request_redirect.append(_refuse)
    return config


async def _refuse(
    _session: aiohttp.ClientSession,
    _context: SimpleNamespace,
    redirect: aiohttp.TraceRequestRedirectParams,
) -> None:
    response = redirect.response
    response.close()
    raise ProtocolError(_explanation(str(redirect.url), response.headers.get("Location", "")))


def _explanation(url: str, location: str) -> str:
    """Describe a redirect, and what to do about it."""
    address, _, path = url.partition("?")[0].partition(_API)
    try:
        parts = urlsplit(urljoin(url, location))
    except ValueError:
        return f"{address} redirects to {location!a}, which is not a valid address"
    netloc = parts.netloc.rpartition("@")[2]
    target = parts._replace(netloc=netloc, query="", fragment="").geturl()
    new_address = target.removesuffix(_API + path).rstrip("/")
    is_server = target.endswith(_API + path) or parts.path in {"", "/"}
    if is_server and new_address != address:
        return f"{address} redirects to {target}; use the address {new_address} instead"
    return f"{address} redirects to {target}; correct the address, or the proxy that redirects"

"""Checks which web sites may use the API, and under which host names.

A browser sends requests for any web site that its user visits, even to servers that only the user's
machine can reach. Such requests are harmless if the server requires tokens, because the site has no
token. Without tokens, two checks keep such sites out. The checks do not affect clients other than
browsers.

* `Origin` (RFC 6454) names the site. This server and the sites in `http.cors_origins` are allowed.
  Scripts of these sites may also read the responses (CORS, Fetch 3.2).
* `Host` must be a name of this machine if the server listens only on loopback. Otherwise a site
  could point its own name to 127.0.0.1 ("DNS rebinding"), and have the same origin as the server.
  The port is not checked, because it can differ, for example behind an SSH tunnel. A proxy on the
  same machine must also send a name of this machine as `Host`, or the server needs tokens.
"""

from collections.abc import Mapping
from functools import lru_cache

from ritornello_api.schemas.problems import refusal
from ritornello_api.settings.addresses import is_loopback
from ritornello_api.settings.build import HttpSettings
from ritornello_cluster import Address

_ALL = "*"
_PREFLIGHT_S = 600
# Headers that scripts may read in responses and send in requests, in addition to standard headers.
_EXPOSED = (
    "ETag, Location, Retry-After, WWW-Authenticate, Ritornello-Applied-Index, Ritornello-Epoch, "
    "Ritornello-Phase, Ritornello-Request-Id, Ritornello-Session"
)
_ALLOWED = (
    "Accept, Authorization, Content-Encoding, Content-Type, Idempotency-Key, If-Match, "
    "If-None-Match, Last-Event-ID, Ritornello-Consumer, Ritornello-Epoch, Ritornello-Timeout, "
    "X-Request-Id, traceparent, tracestate"
)


class Origins:
    """Checks the `Origin` and `Host` of all requests to one server."""

    def __init__(self, settings: HttpSettings) -> None:
        self._allowed = frozenset(origin.lower() for origin in settings.cors_origins)
        self._is_open = settings.tokens_file is None
        self._checks_host = self._is_open and is_loopback(settings.bind)
        self.has_cors = bool(self._allowed)

    def check(self, headers: Mapping[str, str]) -> None:
        """Raise `Refusal` (403) if a browser sends this request for a foreign web site."""
        if not self._is_open:
            return
        host = headers.get("Host")
        if self._checks_host and host and not is_own_name(host):
            raise refusal(
                "forbidden",
                f"this server has no tokens, so Host must be a name of this machine, such as "
                f"localhost, not {host[:100]!a}; otherwise, set http.tokens_file",
            )
        origin = headers.get("Origin")
        if origin is not None and not is_own_page(headers) and not self._may_read(origin):
            raise refusal(
                "forbidden",
                f"this server has no tokens, so the web site {origin[:100]!a} may not use it; set "
                "http.tokens_file, or add the site to http.cors_origins",
            )

    def _may_read(self, origin: str) -> bool:
        return origin.lower() in self._allowed or _ALL in self._allowed

    def cors(self, headers: Mapping[str, str]) -> dict[str, str]:
        """The response headers that allow a script of this origin to read the response."""
        origin = headers.get("Origin")
        if origin is None or not self._may_read(origin):
            return {"Vary": "Origin"}
        return {
            "Vary": "Origin",
            "Access-Control-Allow-Origin": _ALL if _ALL in self._allowed else origin,
            "Access-Control-Expose-Headers": _EXPOSED,
        }

    def preflight(self, headers: Mapping[str, str], methods: str) -> dict[str, str]:
        """The response headers for a browser's preflight request."""
        if "Access-Control-Request-Method" not in headers:
            return {}
        origin = headers.get("Origin")
        if origin is None or not self._may_read(origin):
            return {}
        return {
            "Access-Control-Allow-Methods": methods,
            "Access-Control-Allow-Headers": _ALLOWED,
            "Access-Control-Max-Age": str(_PREFLIGHT_S),
        }


def is_own_page(headers: Mapping[str, str]) -> bool:
    """Whether a request comes from a page of this server, according to the browser.

    A proxy may change `Host`, and send the original value in `X-Forwarded-Host`. Pages of other
    origins cannot set these headers without a preflight request (CORS).
    """
    if headers.get("Sec-Fetch-Site") == "same-origin":  # absent for WebSockets and without TLS
        return True
    scheme, _, authority = headers.get("Origin", "").partition("://")
    forwarded = headers.get("X-Forwarded-Host", "").partition(",")[0]  # each proxy may add one
    port = ":443" if scheme == "https" else ":80"  # proxies may add it, browsers leave it out
    hosts = (
        host.strip().lower().removesuffix(port) for host in (headers.get("Host", ""), forwarded)
    )
    return scheme in {"http", "https"} and authority != "" and authority.removesuffix(port) in hosts


@lru_cache(maxsize=256)
def is_own_name(host: str) -> bool:
    """Whether a `Host` is a loopback address or `localhost`."""
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    name = name.rstrip(".").lower()
    return name.endswith(".localhost") or Address(name, 0).is_loopback

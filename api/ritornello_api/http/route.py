"""The types of a row in a table of routes, and the parts that many rows share."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from aiohttp import web

from ritornello_api.http.bodies import STRUCTURED
from ritornello_api.http.calls import Call
from ritornello_api.schemas import requests
from ritornello_api.security import Scope

Handler = Callable[[Call], Awaitable[web.StreamResponse]]

NO_BODY = type(None)


@dataclass(frozen=True, slots=True)
class Option:
    """A field of the query."""

    name: str
    type: Any
    text: str


@dataclass(frozen=True, slots=True)
class Reply:
    """A successful response of a route."""

    status: int
    body: Any = NO_BODY
    text: str = "Success."
    headers: tuple[str, ...] = ()
    events: tuple[tuple[str, Any], ...] = ()  # a stream's event names, with the types of their data


@dataclass(frozen=True)
class Route:
    """One method of one path."""

    request: str  # method and path: `GET /v1/cluster`
    # Tag and action: `cluster_show`. Never change it: it is the `operationId`, from which generated
    # clients name their methods, and the message in the audit log.
    name: str
    handler: Handler
    scope: Scope | None  # the required scope, or None if no token is needed
    # The kind of request whose fields are in the body or the query.
    asks: type[requests.Request] | None = None
    fields: Any = None  # the structure of a body whose fields cannot be in the query
    options: tuple[Option, ...] = ()
    headers: tuple[str, ...] = ()  # request headers, in addition to those of all routes
    replies: tuple[Reply, ...] = (Reply(200, Any),)
    problems: tuple[int, ...] = ()  # error statuses, in addition to those of all routes
    gives: tuple[str, ...] = STRUCTURED  # media types of responses, the default first
    run_in: str = ""  # accept tickets for the run whose id is in this field of the path or query
    allows_enqueue: bool = False  # whether the scope `enqueue` will do instead of `scope`

    @cached_property
    def method(self) -> str:
        return self.request.partition(" ")[0]

    @cached_property
    def path(self) -> str:
        return self.request.partition(" ")[2]

    @cached_property
    def tag(self) -> str:
        """The section of the OpenAPI document: the first word of the name."""
        return self.name.partition("_")[0]


def read_route(
    path: str,
    name: str,
    handler: Handler,
    reply: Reply,
    *options: Option,
    **more: Any,  # noqa: ANN401 - fields of `Route`
) -> Route:
    """A GET that requires the scope `read`."""
    return Route(
        f"GET {path}", name, handler, Scope.READ, options=options, replies=(reply,), **more
    )


def by_key(routes: Iterable[Route]) -> list[Route]:
    """Give routes with a key in their path other names than the same routes with an id."""
    return [replace(route, name=f"{route.name}_by_key") for route in routes]


LIMIT = Option("limit", requests.PageSize, "The maximum page size.")
CURSOR = Option("cursor", str, "The `cursor` of the previous page.")
PAGING = (LIMIT, CURSOR)
CONSISTENCY = Option(
    "consistency",
    requests.Consistency,
    "With `stale`, the node reads its local replica, however far that lags.",
)

# Error statuses of routes that read from the cluster, and of routes that change it.
READ_PROBLEMS = (429, 503, 504)
WRITE_PROBLEMS = (422, *READ_PROBLEMS)

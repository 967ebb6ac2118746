"""Serves HTTP requests: finds the route, checks access, and turns errors into problem documents."""

import asyncio
import itertools
import logging
import re
import ssl
import time
from collections.abc import Sequence
from functools import partial

from aiohttp import StreamReader, web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.http_parser import RawRequestMessage
from msgspec import to_builtins
from multidict import CIMultiDict, CIMultiDictProxy

from ritornello_api.frontend import FrontEnd
from ritornello_api.http import bodies
from ritornello_api.http.body_reader import ROOM_BYTES
from ritornello_api.http.calls import REQUEST_ID, TIMEOUT, Call, timeout_of
from ritornello_api.http.credentials import READING, login_token, principal_of, runs_in, take_ticket
from ritornello_api.http.listening import HttpListener
from ritornello_api.http.memory_budget import MemoryBudget
from ritornello_api.http.origins import Origins
from ritornello_api.http.protocol import Protocol as Connection
from ritornello_api.http.protocol import Server
from ritornello_api.http.responses import Answer, HttpRequest
from ritornello_api.http.route import Route
from ritornello_api.http.router import Router
from ritornello_api.http.streams import EVENT_STREAM, reconnect_later
from ritornello_api.schemas.problems import INTERNAL, PROBLEM_TYPE, Refusal, refusal
from ritornello_api.security import (
    ANYBODY,
    Forbidden,
    Principal,
    Rates,
    Scope,
    Unauthenticated,
    address_key,
)
from ritornello_api.settings.build import HttpSettings
from ritornello_api.telemetry import logs
from ritornello_api.telemetry.audit import DONE, Actor
from ritornello_state import Outcome

_log = logging.getLogger(__name__)

# Status in metrics and traces if the client left before the response, as in nginx.
_CLIENT_LEFT = 499
_LOADING = "the node has just started and is loading its state; see /readyz for its progress"
_PROBES = frozenset(("/livez", "/readyz"))
_REQUEST_ID = re.compile(r"[A-Za-z0-9._-]{1,64}")


class Methods(dict[str, Route]):
    """The routes of one path by method."""

    @property
    def allowed(self) -> str:
        """The value of `Allow`."""
        head = ["HEAD"] if "GET" in self else []
        return ", ".join(sorted([*self, *head, "OPTIONS"]))


class Http:
    """Serves the requests of one node."""

    def __init__(self, front: FrontEnd, routes: Sequence[Route]) -> None:
        self._front = front
        self._turns = front.gateway.turns
        self._server: Server | None = None
        self._in_progress = 0  # number of current requests to routes that require a scope
        self._last_request_s = float("-inf")  # when the latest of these requests began
        self._ids = map("{:x}".format, itertools.count(time.time_ns() // 1000))

        self._origins = Origins(front.settings)
        per_second = front.settings.requests_per_second
        self._rates = Rates(per_second) if per_second else None
        self._timeout_max_ms = front.settings.request_timeout_ms
        self._timeout_ms = min(front.gateway.timeout_ms, self._timeout_max_ms)

        self._paths: Router[Methods] = Router()
        for route in routes:
            self._paths.add(route.path, Methods())[route.method] = route

    def listener(self, context: ssl.SSLContext | None = None) -> HttpListener:
        """Make the listener, with TLS if a context is given. Call it only once."""
        settings = self._front.settings
        loop = asyncio.get_running_loop()
        room = MemoryBudget(max(ROOM_BYTES, settings.request_bytes))
        request = partial(_request, loop, settings, room)
        self._server = Server(self._serve, settings, self._ids.__next__, request_factory=request)
        return HttpListener(self._server, context)

    @property
    def connections(self) -> int:
        """The number of open connections, including WebSockets."""
        return 0 if self._server is None else self._server.count

    @property
    def quiet_s(self) -> float:
        """The time since the last request, or 0 while one is in progress.

        Health checks do not count. WebSockets and event streams do not count either, because the
        server tells them to leave when it stops.
        """
        is_busy = self._in_progress > len(self._front.connections)
        return 0.0 if is_busy else time.monotonic() - self._last_request_s

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer a request, and record it in metrics and traces."""
        protocol = request.protocol
        if not isinstance(request, HttpRequest) or not isinstance(protocol, Connection):
            raise TypeError("the request was not created by this server's factories")

        headers = request.headers
        request_id = headers.get("X-Request-Id")
        if request_id is None or not _REQUEST_ID.fullmatch(request_id):
            request_id = next(self._ids)
        request.added = {REQUEST_ID: request_id}
        if self._origins.has_cors:
            request.added |= self._origins.cors(headers)

        begin_s = time.perf_counter()
        route = None
        response: web.StreamResponse
        binding = logs.request_id.set(request_id)
        try:
            protocol.begin(request)
            # A supervisor must not kill a node for being busy, so a single probe does not wait.
            is_probe = request.raw_path in _PROBES and not protocol.has_queued_requests
            if not is_probe and self._turns.is_spent():
                await self._turns.wait()

            self._origins.check(headers)
            methods, parameters, query = self._find(request)
            route = methods.get("GET" if request.method == "HEAD" else request.method)
            if route is None:
                response = self._answer_other_method(request, methods)
            else:
                # Connections above the limit may still check the health, so that a supervisor does
                # not kill a node for being busy.
                if route.tag != "health":
                    protocol.need_place()
                response = await self._call(request, route, parameters, query)
        except Exception as error:  # noqa: BLE001 - the client gets a response to any error
            response = self._error_response(error, request, request_id, route)
        except asyncio.CancelledError:
            self._record(request, route, _CLIENT_LEFT, time.perf_counter() - begin_s, request_id)
            raise
        finally:
            if request.room_bytes:
                request.room.give_back(request.room_bytes)
            logs.request_id.reset(binding)

        self._record(request, route, response.status, time.perf_counter() - begin_s, request_id)
        is_last = self._front.health.is_draining or not protocol.has_place
        if is_last and not response.prepared:
            response.force_close()
        return response

    def _record(
        self,
        request: HttpRequest,
        route: Route | None,
        status: int,
        lasted_s: float,
        request_id: str,
    ) -> None:
        """Record an answered request in metrics and traces."""
        metrics = self._front.metrics.http
        tracing = self._front.tracing
        if route is None:
            metrics.observe("none", "none", status, lasted_s)
            return
        metrics.observe(route.path, route.method, status, lasted_s)
        if tracing is not None:
            tracing.answered(
                request.method, route.path, status, lasted_s, request.headers, request_id
            )

    def _find(self, request: HttpRequest) -> tuple[Methods, dict[str, str], str]:
        """The routes of the path, its parameters, and the query. Raises `Refusal`."""
        target = request.raw_path
        if not target.startswith("/"):  # `*`, or a full URL as proxies get it (RFC 9112, 3.2)
            target = str(request.rel_url)
        path, _, query = target.partition("?")
        if "ticket=" in query and request.method in READING:
            query = take_ticket(request, query)
        match = self._paths.find(path)
        if match is None:
            raise refusal("not_found", "unknown path; see /openapi.json")
        return *match, query

    async def _call(
        self, request: HttpRequest, route: Route, parameters: dict[str, str], query: str
    ) -> web.StreamResponse:
        """Check access, choose the media type and the timeout, and call the route's handler."""
        if route.scope is not None and not self._front.gateway.is_started:
            raise refusal("loading", _LOADING)

        # The login provider may have changed its signing key. Fetch the new key before the token is
        # checked.
        if self._front.login is not None:
            token = login_token(request, self._front)
            if token:
                await self._front.login.find_key(token)

        principal = ANYBODY
        if route.scope is not None:
            runs = runs_in(route.run_in, parameters, query) if route.run_in else ()
            principal = self._authenticate(request, runs)
            request.principal = principal
            if not (route.allows_enqueue and principal.has_enqueue):
                principal.require(route.scope)

        accept = request.listed("Accept")
        media = route.gives[0] if accept is None else bodies.choose_media(accept, route.gives)
        timeout_text = request.headers.get(TIMEOUT)
        timeout_ms = self._timeout_ms if timeout_text is None else timeout_of(timeout_text)
        timeout_ms = min(timeout_ms, self._timeout_max_ms)
        call = Call(self._front, request, principal, parameters, query, media, timeout_ms)
        if route.scope is None:
            return await route.handler(call)

        self._in_progress += 1
        self._last_request_s = time.monotonic()
        try:
            if route.scope is Scope.ADMIN:
                return await self._call_audited(route, call)
            return await route.handler(call)
        finally:
            self._in_progress -= 1

    async def _call_audited(self, route: Route, call: Call) -> web.StreamResponse:
        """Call the handler of an administrative request, and write the audit log."""
        outcome = "unknown"
        try:
            response = await route.handler(call)
            outcome = DONE
        except Refusal as error:
            outcome = error.problem.outcome
            raise
        finally:
            if outcome != Outcome.NOT_APPLIED:
                details = {**call.parameters, **to_builtins(call.fields_given)}
                if "theme" in call.parameters:
                    details["theme"] = self._front.gateway.theme_label(call.theme)
                self._front.audit.write(call.actor, route.name, outcome, details)
        return response

    def _answer_other_method(self, request: HttpRequest, methods: Methods) -> web.Response:
        """Answer OPTIONS, and refuse methods that the path does not have."""
        headers = {"Allow": methods.allowed}
        if request.method != "OPTIONS":
            detail = f"this path supports only {methods.allowed}"
            raise refusal("method_not_allowed", detail, headers=headers)
        headers |= self._origins.preflight(request.headers, methods.allowed)
        return web.Response(status=204, headers=headers)

    def _authenticate(self, request: HttpRequest, runs: Sequence[str]) -> Principal:
        """Authenticate a client. Raises `Refusal` for unknown clients and too many requests."""
        principal = principal_of(request, self._front, runs)
        if self._rates is not None:
            key = principal.name if principal is not ANYBODY else address_key(request.remote or "")
            wait_s = self._rates.take(key, time.monotonic())
            if wait_s:
                raise refusal(
                    "rate_limited",
                    f"more than {self._front.settings.requests_per_second} requests per second",
                    retry_after_ms=round(wait_s * 1000) + 1,
                )
        return principal

    def _error_response(
        self, error: Exception, request: HttpRequest, request_id: str, route: Route | None
    ) -> web.StreamResponse:
        """Make the response to a failed request.

        Raises ConnectionError, which closes the connection, if it is too late for a response.
        """
        if request.writer.output_size > 0:
            if not isinstance(error, Refusal | ConnectionError):
                _log.error("unexpected error while sending a response", exc_info=error)
            raise ConnectionResetError("the response has already begun") from error

        headers = {"Content-Type": PROBLEM_TYPE}
        match error:
            case Refusal():
                problem = error.problem
                headers.update(error.headers)
                if isinstance(error, Unauthenticated | Forbidden):
                    self._front.audit.log_refusal(
                        Actor.of(request.principal, request.remote), problem
                    )
            case TimeoutError():
                detail = "no response in time; the request may have been applied, or may be later"
                problem = refusal("timed_out", detail, outcome="unknown").problem
            case ConnectionError():
                raise error  # the client has left
            case _:
                _log.error("unexpected error in a request", exc_info=error)
                problem = INTERNAL
        self._front.metrics.refusals.count(problem.code)

        # An `EventSource` gives up for good after any status but 200, so it gets an event instead.
        is_stream = route is not None and route.gives == (EVENT_STREAM,)
        if is_stream and problem.retryable and request.headers.get("Accept") == EVENT_STREAM:
            return reconnect_later(problem, self._front.gateway.applied_index)

        if problem.retry_after_ms is not None:
            headers["Retry-After"] = str(-(-problem.retry_after_ms // 1000))  # seconds, rounded up
        response = Answer(body=problem.document(request_id), status=problem.status, headers=headers)
        if not request.content.is_eof():
            response.force_close()  # otherwise the rest of the body would have to be read first
        return response


def _with_one_line(message: RawRequestMessage, name: str) -> RawRequestMessage:
    """Join the lines of a list header into one, because aiohttp reads only the first."""
    lines = message.headers.getall(name, ())
    if len(lines) < 2:  # noqa: PLR2004 - nothing to join
        return message
    headers = CIMultiDict(message.headers)
    headers[name] = ", ".join(lines)
    return message._replace(headers=CIMultiDictProxy(headers))


def _request(
    loop: asyncio.AbstractEventLoop,
    settings: HttpSettings,
    room: MemoryBudget,
    message: RawRequestMessage,
    payload: StreamReader,
    protocol: web.RequestHandler,
    writer: AbstractStreamWriter,
    task: asyncio.Task[None],
) -> HttpRequest:
    """Make an `HttpRequest`. Called by aiohttp."""
    if message.upgrade:
        message = _with_one_line(message, "Sec-WebSocket-Protocol")
    request = HttpRequest(message, payload, protocol, writer, task, loop)
    request.timeout_s = settings.request_timeout_ms / 1000
    request.room = room
    return request

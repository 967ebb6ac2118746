"""Generates the OpenAPI 3.1 document of the HTTP API from the declarations that the server uses.

* Paths, scopes and responses come from the table of routes.
* Schemas come from the structures that parse bodies and encode responses.
* Problems come from the table of codes.

Only descriptions and examples are written here. The document omits HEAD, which works wherever GET
does, and OPTIONS, which works everywhere.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal

import msgspec
from msgspec import structs

from ritornello_api.http import bodies, etags
from ritornello_api.http.credentials import COOKIE
from ritornello_api.http.problem_schemas import PROBLEM_SCHEMAS
from ritornello_api.http.route import NO_BODY, Option, Reply, Route
from ritornello_api.http.schemas import REFERENCE, Schemas
from ritornello_api.process import release
from ritornello_api.schemas import requests, responses
from ritornello_api.schemas.problems import PROBLEM_TYPE, STATUSES, of_failure
from ritornello_state.errors import LeaseLost
from ritornello_state.policy import POLICY_RANGES

_COMMON_STATUSES = (400, 403, 406, 431, 500, 503)
_BODY_STATUSES = (408, 413, 415, 417)
_FULL_STATUS = 507

_TAGS = {
    "sessions": "Durable jobs with state: create, acquire, change and end them.",
    "runs": "Runs of durable functions (workflows): start, read, cancel and repair them.",
    "access": "Your permissions, and browser sign-in.",
    "themes": "Queues of sessions, and their policies.",
    "questions": "Human approval: the questions that runs ask.",
    "messages": "Parked messages, which were set aside, or outlived their session.",
    "consumers": "Holders of sessions, and their heartbeats.",
    "events": "A stream of changes to sessions and themes.",
    "cluster": "Status, activity, limits, leadership and backups.",
    "members": "The nodes that belong to the cluster.",
    "health": "For supervisors, load balancers and Prometheus.",
    "console": "The web UI for monitoring the cluster, and its static files.",
    "about": "This document.",
}

_ABOUT = """\
The REST API of a Raft-replicated store of sessions: durable jobs with state. One client at a time \
leases a session. A stored session is redelivered when it is due. Any node can serve any request.

**Bodies.** Send request fields as JSON or msgpack. A body with any other content type is the \
session's data itself, and the fields are in the query. In JSON, data is text (`text`), any JSON \
value (`json`) or Base64 (`data`). Responses are JSON, or msgpack if `Accept` asks for it. You can \
also get a session's data as raw bytes (`application/octet-stream`).

**Epochs and revisions.** Send the epoch of a session that you hold in `Ritornello-Epoch`. It is a \
fencing token: a request with an older epoch is rejected (`lease_lost`). The `ETag` identifies the \
session and its revision. Use `If-Match` for optimistic concurrency: the change applies only if \
the session has not changed meanwhile.

**Errors** are problem documents (RFC 9457). `code` identifies the error. `outcome` says whether \
the request may have been applied despite the error. `retryable` says whether the same request may \
succeed later.

**Keys** in a path are percent-encoded: `a/b` is `a%2Fb`. Send the keys `.` and `..` in a body, \
because clients interpret them as parts of the path.
"""

_MEANING = {
    400: "The request is invalid.",
    401: "The token is missing, unknown or expired.",
    403: "The token does not allow this request, or the web page is not allowed to send it.",
    404: "The session, the member or the path does not exist.",
    406: "No format that `Accept` allows is available.",
    408: "The body did not arrive in time.",
    409: "The request conflicts with the current state.",
    412: "The session has a different revision.",
    413: "The body or the operation is too large.",
    415: "The body's content type or encoding is not supported.",
    417: "The value of `Expect` is not supported.",
    422: "The request exceeds a limit, or reuses the idempotency key of another request.",
    426: "This route requires a WebSocket.",
    429: "Too many requests. `Retry-After` says when to retry.",
    431: "The header is too large.",
    500: "An internal error.",
    503: "This node cannot serve the request now. Retry later, or use another node.",
    504: "The request timed out. It may have been applied, or may be applied later.",
    507: "The cluster's state has reached its maximum size, or the node's disk is full.",
}

_BINARY = {"type": "string", "format": "binary"}
_INTEGER = {"type": "integer", "format": "int64"}
_PATH: dict[str, tuple[str, Any]] = {
    "theme": (
        "The theme (queue): a name of your choice, such as `ship`, or a number.",
        requests.Theme,
    ),
    "id": ("The session's id.", requests.SessionId),
    "function": ("The name of the function.", str),
    "message": ("The name of the message, percent-encoded.", requests.ValueName),
    "worker": ("The id that the worker has chosen.", requests.ConsumerName),
    "member": ("The member's id.", str),
    "key": ("The session's deduplication key in its theme, percent-encoded.", requests.Key),
    "name": ("The consumer's name.", requests.ConsumerName),
    "setting": ("The name of a policy setting.", Literal[tuple(POLICY_RANGES)]),
    "question": ("The id of the question.", str),
    "folder": ("The folder of the file.", str),
    "file": ("The name of the file.", str),
}
_HEADERS: dict[str, tuple[str, Any]] = {
    "Ritornello-Epoch": (
        "The epoch (fencing token) with which the caller holds the session.",
        requests.Epoch,
    ),
    "If-Match": ("The `ETag` or revision that the session must still have, or `*`.", str),
    "If-None-Match": ("`ETag`s of responses that the caller already has.", str),
    "Idempotency-Key": (
        "For a day, a retry with this key is not applied again, and gets the same response.",
        requests.IdempotencyHeader,
    ),
    "Ritornello-Consumer": (
        "A unique, unguessable name for the caller. One heartbeat renews all its leases.",
        requests.ConsumerName,
    ),
    "Ritornello-Timeout": (
        "How long the operation may take, not counting `wait`. The server's own limit applies too.",
        requests.Duration,
    ),
    "traceparent": (
        "The client's trace (W3C Trace Context), which a new session keeps.",
        str,
    ),
    "tracestate": ("Vendor-specific trace data.", str),
    "Last-Event-ID": ("The id of the last event that the client received.", str),
    "X-Request-Id": ("A request id for logs. By default, the server generates one.", str),
}
_RESPONSE_HEADERS: dict[str, tuple[str, Any]] = {
    "ETag": (
        (
            "Identifies a revision of a session in one format. Do not parse it. It is missing if a "
            "change by key is repeated with its idempotency key, since the key may have a new "
            "session."
        ),
        {"type": "string", "pattern": etags.PATTERN},
    ),
    "Location": ("The session's path.", {"type": "string", "format": "uri-reference"}),
    "Ritornello-Epoch": ("The session's current epoch.", _INTEGER),
    "Ritornello-Session": ("The session's id.", {"type": "string"}),
    "Ritornello-Phase": (
        "The session's `phase`. Its data is a result only if this is `done`.",
        {"type": "string"},
    ),
    "Ritornello-Applied-Index": (
        "Index of the last log entry whose effects are in the response.",
        _INTEGER,
    ),
    "Ritornello-Request-Id": ("The id of this request, as in the logs.", {"type": "string"}),
    "Retry-After": ("How long to wait before retrying, in seconds.", _INTEGER),
    "Upgrade": ("The required protocol.", {"const": "websocket"}),
    "WWW-Authenticate": ("The required kind of token (RFC 6750).", {"type": "string"}),
}
# The error statuses with which a header is sent. RFC 9110 requires the first two.
_ERROR_HEADERS = {"WWW-Authenticate": (401,), "Upgrade": (426,), "Retry-After": (429, 503)}
# Headers that a response may omit.
_OPTIONAL_HEADERS = frozenset({"ETag", "Ritornello-Epoch", "Retry-After"})

_VIEW = responses.SessionView(
    id="1a",
    theme=3_855_989_105,
    theme_name="ship",
    key="order-1",
    phase="active",
    epoch=2,
    revision=5,
    attempts=2,
    priority=128,
    created_ms=1_767_225_600_000,
    updated_ms=1_767_225_661_000,
    due_ms=None,
    lease_ms=30_000,
    deadline_ms=1_767_225_691_000,
    size_bytes=7,
    history=[
        responses.CauseView(
            cause="failed",
            reason="the carrier does not answer",
            times=1,
            first_ms=1_767_225_601_000,
            last_ms=1_767_225_601_000,
        )
    ],
    chunks=[b"ship it"],
)
_CREATED = responses.CreatedAnswer(id="1a", epoch=0, revision=1, created=True)
_STORED = responses.StoredAnswer(id="1a", revision=3, due_ms=1_767_225_660_000, parked=False)
_EXAMPLES: dict[Any, Any] = {
    responses.SessionView: _VIEW,
    responses.SessionsAnswer: responses.SessionsAnswer(sessions=[_VIEW]),
    responses.CreatedAnswer: _CREATED,
    responses.RevisionAnswer: responses.RevisionAnswer(revision=6),
    responses.StoredAnswer: _STORED,
    responses.SentAnswer: responses.SentAnswer(id="1a", number=0, created=False),
    responses.CancelledAnswer: responses.CancelledAnswer(id="1a", removed=True),
    responses.LinkedAnswer: responses.LinkedAnswer(
        linked=[
            responses.LinkedView(
                id="2f", phase="done", at_ms=1_767_225_660_000, own=True, data=b"label 7"
            ),
            responses.LinkedView(id="30", phase="open"),
        ]
    ),
    responses.HeldAnswer: responses.HeldAnswer(held=12, now_ms=1_767_225_600_000),
    responses.TxnAnswer: responses.TxnAnswer(
        results=[
            responses.RevisionAnswer(revision=6),
            responses.AcquiredAnswer(id="2f", epoch=1, revision=2),
        ]
    ),
    requests.New: {"key": "order-1", "text": "ship it", "repeat_after": 0.5},
    requests.Acquire: {"themes": ["ship", "invoice"], "count": 2, "wait": 20},
    requests.Append: {"text": "; label printed"},
    requests.Replace: {"data": "c2hpcCBpdA=="},
    requests.Remove: {"epoch": 2},
    requests.Store: {
        "repeat_after": 60,
        "cause": "failed",
        "reason": "the carrier does not answer",
    },
    requests.Finish: {"epoch": 2, "text": "shipped", "keep": 86_400, "seen": 1},
    requests.Send: {"name": "paid", "text": "999"},
    requests.Link: {"to": ["2f", {"theme": "invoice", "key": "order-1"}], "notice": True},
    requests.Publish: {"epoch": 2, "name": "label", "text": "7"},
    requests.SetValues: {"values": {"label": "Nw==", "weight": None}},
    requests.ResetFailures: {"epoch": 2},
    requests.Touch: {"epoch": 2},
    requests.Park: {"epoch": 2, "reason": "the address does not exist"},
    requests.Txn: {
        "operations": [
            {"op": "remove", "id": "1a", "epoch": 2},
            {"op": "new", "theme": "invoice", "text": "order-1", "repeat_after": 0},
        ]
    },
}
_LOST = of_failure(LeaseLost(0x1A, epoch=1, current_epoch=2))
_PROBLEM_EXAMPLE = msgspec.json.decode(_LOST.document("64f1b0a2c3d4e"))


def document(routes: Sequence[Route]) -> dict[str, Any]:
    """Make the OpenAPI document."""
    schemas = Schemas(_types(routes))
    for route in routes:
        if route.asks is not None:  # the header Ritornello-Epoch can replace the field
            schemas.make_optional(body_of(route), "epoch")

    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schemas)
    tags = dict.fromkeys(route.tag for route in routes)
    statuses = sorted({status for route in routes for status in _problem_statuses(route)})
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Ritornello",
            "version": release.version(),
            "description": _ABOUT,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "tags": [{"name": name, "description": _TAGS.get(name, "")} for name in tags],
        "paths": paths,
        "components": {
            "schemas": {**schemas.components, **PROBLEM_SCHEMAS},
            "responses": {f"Problem{status}": _problem(status) for status in statuses},
            "parameters": _shared_parameters(schemas),
            "headers": {name: _header(name) for name in _RESPONSE_HEADERS},
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "Required if the server has a tokens file. A token has one of "
                    "the scopes read, call, operate and admin, each of which includes the "
                    "previous ones. The scope enqueue only adds work, and reads nothing. A token "
                    "may be limited to some themes.",
                },
                "ticket": {
                    "type": "apiKey",
                    "in": "query",
                    "name": "ticket",
                    "description": "For GET requests in which a browser cannot send a header: a "
                    "WebSocket, an EventSource or a download. Get a ticket with `POST /v1/ticket`.",
                },
                "cookie": {
                    "type": "apiKey",
                    "in": "cookie",
                    "name": COOKIE,
                    "description": "For pages of this server. `POST /v1/ticket` sets the cookie. "
                    "Its name can end with a cluster id.",
                },
            },
        },
    }


def _types(routes: Sequence[Route]) -> Iterator[Any]:
    """The types of all requests and responses."""
    yield responses.TxnResult  # used only inside `TxnAnswer`
    yield Any
    for route in routes:
        for body in (body_of(route), *(reply.body for reply in route.replies)):
            if body is not None and body is not NO_BODY:
                yield body
        yield from (option.type for option in _query(route))
        yield from (type_ for reply in route.replies for _, type_ in reply.events)
    yield from (type_ for _, type_ in (*_PATH.values(), *_HEADERS.values()))


def body_of(route: Route) -> Any:  # noqa: ANN401 - a type
    """The structure of a route's body, or None if the route takes no body."""
    if route.asks is not None:
        path_fields = ("theme",) if route.asks is requests.New else ()
        return bodies.body_type(route.asks, path_fields)
    return route.fields


def _query(route: Route) -> Iterator[Option]:
    yield from route.options
    if route.asks is not None and route.asks is not requests.Txn:
        for field in structs.fields(body_of(route)):
            # In a query, `to` can only list ids. To name sessions by key, a client needs a body.
            type_ = list[requests.SessionId] if field.name == "to" else field.type
            if field.name not in {"data", "json", "start_json"}:
                yield Option(field.name, type_, _QUERY_FIELD_TEXT)


_QUERY_FIELD_TEXT = "Same as the body field, for requests whose body is raw data or empty."


def _operation(route: Route, schemas: Schemas) -> dict[str, Any]:
    summary, _, more = (route.handler.__doc__ or route.name).partition("\n")
    text = " ".join(more.split())
    operation: dict[str, Any] = {
        "operationId": route.name,
        "tags": [route.tag],
        "summary": summary.rstrip("."),
    }
    if route.scope is not None:
        alternative = " or `enqueue`" if route.allows_enqueue else ""
        text += f"\n\nRequires the scope `{route.scope.name.lower()}`{alternative}."
        operation["security"] = [{"token": []}, {"cookie": []}, {}]
        if route.method == "GET":
            operation["security"].insert(1, {"ticket": []})
    if text.strip():
        operation["description"] = text.strip()

    operation["parameters"] = _parameters(route, schemas)
    body = _body(route, schemas)
    if body is not None:
        operation["requestBody"] = body

    responses = {str(reply.status): _reply(route, reply, schemas) for reply in route.replies}
    for status in _problem_statuses(route):
        responses.setdefault(str(status), {"$ref": f"#/components/responses/Problem{status}"})
    operation["responses"] = dict(sorted(responses.items()))
    return operation


def _parameters(route: Route, schemas: Schemas) -> list[dict[str, Any]]:
    parameters: list[dict[str, Any]] = [
        {"$ref": f"#/components/parameters/{name}"} for name in _names_in(route)
    ]
    for option in _query(route):
        parameter: dict[str, Any] = {
            "name": option.name,
            "in": "query",
            "description": option.text,
            "schema": schemas.of_text(option.type),
        }
        if option.name in {"themes", "to"}:
            parameter |= {"style": "form", "explode": False}
        parameters.append(parameter)
    parameters += [{"$ref": f"#/components/parameters/{name}"} for name in _header_names(route)]
    return parameters


def _shared_parameters(schemas: Schemas) -> dict[str, Any]:
    parameters: dict[str, Any] = {}
    for location, table in (("path", _PATH), ("header", _HEADERS)):
        for name, (text, type_) in table.items():
            parameters[name] = {
                "name": "id" if name == "member" else name,
                "in": location,
                "required": location == "path",
                "description": text,
                "schema": schemas.of_text(type_),
            }
    return parameters


def _names_in(route: Route) -> Iterable[str]:
    """The names in `_PATH` of the values in a route's path."""
    path = route.path.replace("/members/{id}", "/members/{member}")
    return (part.strip("{}") for part in path.split("/") if part.startswith("{"))


def _header_names(route: Route) -> Iterable[str]:
    asks = route.asks
    if asks is not None:
        names = bodies.names_of(asks)
        if "epoch" in names:
            yield "Ritornello-Epoch"
        if "if_revision" in names:
            yield "If-Match"
        if asks not in (requests.Acquire, requests.Take):
            yield "Idempotency-Key"
        if asks in (requests.New, requests.Txn):
            yield from ("traceparent", "tracestate")

    yield from route.headers
    if 504 in route.problems:  # noqa: PLR2004 - only routes that wait for the cluster have 504
        yield "Ritornello-Timeout"
    yield "X-Request-Id"


def _body(route: Route, schemas: Schemas) -> dict[str, Any] | None:
    kind = body_of(route)
    if kind is None:
        return None
    if kind is bytes:  # The route stores such a body unchanged.
        json = {"schema": schemas.of(Any)}
        return {
            "required": False,
            "content": {bodies.JSON: json, bodies.BYTES: {"schema": _BINARY}},
        }

    # Other routes do not require a body: they accept fields in the query, or need no fields.
    is_required = route.asks is requests.Txn or route.method == "PATCH"
    schema = schemas.of(kind)
    structured: dict[str, Any] = {
        "schema": schema if is_required else {"anyOf": [schema, {"type": "null"}]}
    }
    example = _EXAMPLES.get(route.asks)
    if example is not None:
        structured["examples"] = {"usual": {"value": example}}

    content = {media: structured for media in bodies.STRUCTURED if media in route.gives}
    if "data" in kind.__struct_fields__:
        content[bodies.BYTES] = {"schema": _BINARY}
        content["text/plain"] = {"schema": {"type": "string"}}
    return {"required": is_required, "content": content}


def _reply(route: Route, reply: Reply, schemas: Schemas) -> dict[str, Any]:
    names = ("Ritornello-Request-Id", *reply.headers)
    response: dict[str, Any] = {
        "description": reply.text,
        "headers": {name: {"$ref": f"#/components/headers/{name}"} for name in names},
    }
    if reply.body is NO_BODY:
        return response

    gives = route.gives
    if gives == bodies.SESSION:
        # If plain bytes were listed as content, generated TypeScript would give a session the type
        # `SessionView | string`.
        gives = bodies.STRUCTURED
        response["description"] += f" With `Accept: {bodies.BYTES}`, only the data of one session."
    response["content"] = {media: _content(media, reply, schemas) for media in gives}
    if reply.events:
        response["x-events"] = {name: schemas.of(data) for name, data in reply.events}
    return response


def _content(media: str, reply: Reply, schemas: Schemas) -> dict[str, Any]:
    if media not in bodies.STRUCTURED:
        return {"schema": {"type": "string"} if reply.body is str else _BINARY}
    content: dict[str, Any] = {"schema": schemas.of(reply.body)}
    example = _EXAMPLES.get(reply.body)
    if example is not None:
        content["examples"] = {"usual": {"value": msgspec.to_builtins(example)}}
    return content


def _header(name: str) -> dict[str, Any]:
    text, schema = _RESPONSE_HEADERS[name]
    return {"description": text, "required": name not in _OPTIONAL_HEADERS, "schema": schema}


def _problem_statuses(route: Route) -> list[int]:
    statuses = {*_COMMON_STATUSES, *route.problems}
    if route.scope is not None:
        statuses |= {401, 429}
    if body_of(route) is not None:
        statuses.update(_BODY_STATUSES)
    return sorted(statuses)


def _problem(status: int) -> dict[str, Any]:
    codes = [code for code, code_status in STATUSES.items() if code_status == status]
    if status == _FULL_STATUS:
        codes = ["copy_failed", "limit_exceeded"]
    headers = [
        "Ritornello-Request-Id",
        *(name for name, statuses in _ERROR_HEADERS.items() if status in statuses),
    ]
    codes_text = ", ".join(f"`{code}`" for code in codes)
    content: dict[str, Any] = {"schema": {"$ref": REFERENCE.format(name="Problem")}}
    if status == _PROBLEM_EXAMPLE["status"]:
        content["examples"] = {"usual": {"value": _PROBLEM_EXAMPLE}}
    return {
        "description": f"{_MEANING[status]} Codes: {codes_text}.",
        "headers": {name: {"$ref": f"#/components/headers/{name}"} for name in headers},
        "content": {PROBLEM_TYPE: content},
    }

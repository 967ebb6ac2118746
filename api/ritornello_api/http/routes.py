"""All routes in one table. The router, the OpenAPI document and the tests are derived from it.

To add a route, write a handler, and add a row. In the document, the first line of the handler's
docstring becomes the summary, and the rest becomes the description. Most fields of a row only
describe the route in the document. The server itself uses method, path, name, handler, scope
and `run_in`, and checks `Accept` against the media types.
"""

from functools import partial
from typing import Any

from msgspec import Struct

from ritornello_api.gateway import ThemeOrder
from ritornello_api.http import (
    access,
    activity,
    cluster,
    console,
    consumers,
    document,
    events,
    functions,
    health,
    listing,
    members,
    metrics,
    operate,
    output,
    questions,
    sessions,
    snapshots,
    themes,
    workers,
)
from ritornello_api.http.bodies import JSON, SESSION
from ritornello_api.http.calls import APPLIED_INDEX, EPOCH
from ritornello_api.http.calls import SESSION as SESSION_HEADER
from ritornello_api.http.route import (
    CURSOR,
    LIMIT,
    Handler,
    Option,
    Reply,
    Route,
    by_key,
    read_route,
)
from ritornello_api.runs.routes import RUN_ROUTES
from ritornello_api.security import Scope
from ritornello_api.words import requests as ask
from ritornello_api.words.answers import (
    CreatedAnswer,
    HeldAnswer,
    LinkedAnswer,
    PhaseName,
    RevisionAnswer,
    SentAnswer,
    SessionsAnswer,
    SessionView,
    StoredAnswer,
    TxnAnswer,
)

# Error statuses of routes that read from the cluster, that change it, that change a single session,
# and that store data.
_READING = (429, 503, 504)
_CLUSTER = (422, *_READING)
_SESSION = (404, 409, 412, *_CLUSTER)
_STORING = (*_SESSION, 507)
_get = partial(read_route, problems=_READING)

_CONSISTENCY = Option(
    "consistency",
    ask.Consistency,
    "With `stale`, the node answers from its own copy, however old that is.",
)
_PAGING = (LIMIT, CURSOR)
_LISTING = (
    Option("key", str, "Only sessions with this key."),
    Option("phase", PhaseName, "Only sessions in this phase."),
    Option("key_prefix", str, "Only sessions whose key begins with this text."),
    Option("key_part", str, "Only sessions whose key contains this text. Ignores case."),
    Option("group", str, "Only sessions of this group."),
    Option(
        "consumer",
        str,
        "Only sessions that are held over this WebSocket connection: `consumer` of its `hello`.",
    ),
    Option(
        "reason",
        str,
        "Only sessions whose last history entry has this text in its reason. Ignores case.",
    ),
    Option(
        "older_than", ask.Duration, "Only sessions that have not changed for this time: `5m`, `3d`."
    ),
    Option(
        "sort",
        listing.SessionOrder,
        "`newest`: sessions that were created last first, in all themes together.",
    ),
    *_PAGING,
    _CONSISTENCY,
)

_RENEWED = (Reply(200, workers.RenewedAnswer, "The schedules of the worker's functions."),)
_REVISED = ("ETag",)
_SHOWN = ("ETag", EPOCH, SESSION_HEADER, APPLIED_INDEX)

_VERBS: tuple[tuple[str, Handler, type[ask.Request], Any, tuple[int, ...]], ...] = (
    ("append", sessions.append, ask.Append, RevisionAnswer, _STORING),
    ("replace", sessions.replace, ask.Replace, RevisionAnswer, _STORING),
    ("store", sessions.store, ask.Store, StoredAnswer, _SESSION),
    ("finish", sessions.finish, ask.Finish, RevisionAnswer, _STORING),
    ("send", sessions.send, ask.Send, SentAnswer, _STORING),
    ("link", sessions.link, ask.Link, LinkedAnswer, _STORING),
    ("publish", sessions.publish, ask.Publish, RevisionAnswer, _STORING),
    ("set_values", sessions.set_values, ask.SetValues, RevisionAnswer, _STORING),
    ("reset_failures", sessions.reset_failures, ask.ResetFailures, RevisionAnswer, _STORING),
    ("touch", sessions.touch, ask.Touch, RevisionAnswer, _STORING),
    ("park", sessions.park, ask.Park, RevisionAnswer, _SESSION),
    ("unpark", sessions.unpark, ask.Unpark, StoredAnswer, _SESSION),
)


def _of_a_session(path: str) -> list[Route]:
    """The routes of a single session, by id or by theme and key."""
    return [
        Route(
            f"GET {path}",
            "sessions_show",
            sessions.show,
            Scope.READ,
            options=(
                _CONSISTENCY,
                Option(
                    "wait",
                    ask.Duration,
                    "How long to wait until the session is done, parked or removed: `20` seconds, "
                    "`1m`.",
                ),
                Option(
                    "messages_from",
                    ask.Messages,
                    "Read no chunks, and only the messages from this number on.",
                ),
                Option(
                    "value",
                    ask.ValueName,
                    "Read no chunks and no messages, but the published value with this name.",
                ),
            ),
            headers=("If-None-Match",),
            replies=(
                Reply(200, SessionView, "The session.", _SHOWN),
                Reply(304, text="The session has not changed.", headers=_SHOWN),
            ),
            problems=(404, *_READING),
            gives=SESSION,
        ),
        Route(
            f"GET {path}/output",
            "sessions_output",
            output.output,
            Scope.READ,
            options=(
                Option(
                    "from",
                    str,
                    "Start after the event with this id. By default, the stream starts with the "
                    "oldest output that the node has.",
                ),
            ),
            headers=("Last-Event-ID",),
            replies=(
                Reply(200, str, "A stream of events."),
                Reply(204, text="`Last-Event-ID` is the id of `ended`, the last event."),
            ),
            problems=(404, *_READING),
            gives=(events.TYPE,),
            run_in="id" if "{id}" in path else "",
        ),
        Route(
            f"DELETE {path}",
            "sessions_remove",
            sessions.remove,
            Scope.OPERATE,
            asks=ask.Remove,
            replies=(Reply(200, RevisionAnswer, "The session was removed.", _REVISED),),
            problems=_SESSION,
        ),
        Route(
            f"POST {path}/acquire",
            "sessions_take",
            sessions.take,
            Scope.OPERATE,
            asks=ask.Take,
            headers=("Ritornello-Consumer",),
            replies=(Reply(200, SessionView, "The acquired session.", _SHOWN),),
            problems=_STORING,
            gives=SESSION,
        ),
        *(
            Route(
                f"POST {path}/{verb}",
                f"sessions_{verb}",
                handler,
                Scope.OPERATE,
                asks=asks,
                headers=("Ritornello-Consumer",) if asks is ask.Touch else (),
                replies=(
                    Reply(200, answer, headers=() if asks in (ask.Send, ask.Link) else _REVISED),
                ),
                problems=problems,
            )
            for verb, handler, asks, answer, problems in _VERBS
        ),
    ]


def _theme_change(
    method: str,
    path: str,
    name: str,
    handler: Handler,
    scope: Scope,
    fields: type[Struct] | None = None,
) -> Route:
    return Route(
        f"{method} /v1/themes/{{theme}}/{path}",
        name,
        handler,
        scope,
        fields=fields,
        replies=(Reply(200, themes.ThemeAnswer, "The theme, after the change."),),
        problems=(404, *_CLUSTER, 507),
    )


def _health(path: str, name: str, handler: Handler) -> Route:
    return Route(
        f"GET {path}",
        name,
        handler,
        None,
        replies=(
            Reply(200, health.HealthAnswer, "All checks succeed."),
            Reply(503, health.HealthAnswer, "Some checks fail; `checks` says why."),
        ),
    )


ROUTES: tuple[Route, ...] = (
    Route(
        "POST /v1/themes/{theme}/sessions",
        "sessions_create",
        sessions.create,
        Scope.OPERATE,
        asks=ask.New,
        headers=("Ritornello-Consumer",),
        replies=(
            Reply(201, CreatedAnswer, "The new session.", ("ETag", "Location", EPOCH)),
            Reply(200, CreatedAnswer, "The session that has the key.", ("ETag", "Location", EPOCH)),
        ),
        problems=(404, 409, *_CLUSTER, 507),
    ),
    read_route(
        "/v1/themes/{theme}/sessions",
        "sessions_show_all",
        listing.show_all,
        Reply(200, listing.SessionListAnswer, "A page.", (APPLIED_INDEX,)),
        *_LISTING,
        problems=(404, *_READING),
    ),
    _get(
        "/v1/sessions",
        "sessions_find",
        listing.find,
        Reply(200, listing.SessionListAnswer, "A page.", (APPLIED_INDEX,)),
        *_LISTING,
    ),
    Route(
        "POST /v1/acquire",
        "sessions_acquire",
        sessions.acquire,
        Scope.OPERATE,
        asks=ask.Acquire,
        headers=("Ritornello-Consumer",),
        replies=(
            Reply(200, SessionsAnswer, "The acquired sessions."),
            Reply(204, text="No session was due in time."),
        ),
        problems=(*_CLUSTER, 507),
        gives=SESSION,
    ),
    *_of_a_session("/v1/sessions/{id}"),
    *by_key(_of_a_session("/v1/themes/{theme}/keys/{key}")),
    Route(
        "POST /v1/txn",
        "sessions_transact",
        sessions.transact,
        Scope.OPERATE,
        asks=ask.Txn,
        headers=("Ritornello-Consumer",),
        replies=(Reply(200, TxnAnswer, "All operations were done."),),
        problems=_STORING,
    ),
    *RUN_ROUTES,
    _get(
        "/v1/questions",
        "questions_show_all",
        questions.show_all,
        Reply(200, questions.QuestionsAnswer, "A page."),
        Option("theme", str, "Only questions of this function."),
        Option("session", str, "Only questions of the run with this id."),
        *_PAGING,
        run_in="session",
    ),
    Route(
        "POST /v1/questions/{question}/answer",
        "questions_answer",
        questions.answer,
        Scope.OPERATE,
        fields=questions.ChoiceFields,
        replies=(Reply(200, questions.ChoiceAnswer, "Your answer counts."),),
        problems=(404, 409, *_CLUSTER, 507),
    ),
    Route(
        "POST /v1/consumers/{name}/heartbeat",
        "consumers_heartbeat",
        consumers.heartbeat,
        Scope.OPERATE,
        replies=(Reply(200, HeldAnswer),),
        problems=_CLUSTER,
    ),
    read_route(
        "/v1/operate",
        "sessions_operate",
        operate.operate,
        Reply(101, text="The WebSocket."),
        gives=(JSON,),
        problems=(426, 503),
    ),
    Route(
        "GET /v1/me",
        "access_me",
        access.me,
        None,  # callers without a token learn here whether a token is required
        replies=(Reply(200, access.MeAnswer, "Your name and rights."),),
        problems=(401,),
    ),
    Route(
        "POST /v1/ticket",
        "access_ticket",
        access.ticket,
        Scope.READ,
        fields=access.TicketFields,
        replies=(Reply(200, access.TicketAnswer, "The ticket, or the expiry of the cookie."),),
        problems=(404, *_READING),
    ),
    Route(
        "DELETE /v1/ticket",
        "access_sign_out",
        access.sign_out,
        None,  # must also work if the cookie has expired
        replies=(Reply(204, text="The cookie was deleted."),),
    ),
    _get(
        "/v1/themes",
        "themes_show_all",
        themes.show_all,
        Reply(200, themes.ThemesAnswer, "A page."),
        Option(
            "sort",
            ThemeOrder,
            "`parked`: themes with the most parked sessions first. `waiting`: themes whose "
            "oldest due session has waited longest first.",
        ),
        Option(
            "paused",
            bool,
            "Only paused themes. With `false`, only themes that are not paused.",
        ),
        *_PAGING,
        _CONSISTENCY,
    ),
    read_route(
        "/v1/themes/{theme}",
        "themes_show",
        themes.show,
        Reply(200, themes.ThemeAnswer, "The theme."),
        _CONSISTENCY,
        problems=(404, *_READING),
    ),
    _theme_change(
        "PATCH", "policy", "themes_set_policy", themes.set_policy, Scope.ADMIN, themes.PolicyFields
    ),
    _theme_change(
        "DELETE", "policy/{setting}", "themes_reset_policy", themes.reset_policy, Scope.ADMIN
    ),
    _theme_change(
        "PUT",
        "defaults",
        "themes_set_defaults",
        themes.set_defaults,
        Scope.OPERATE,
        themes.PolicyFields,
    ),
    _theme_change("POST", "pause", "themes_pause", themes.pause, Scope.ADMIN),
    _theme_change("POST", "resume", "themes_resume", themes.resume, Scope.ADMIN),
    _get(
        "/v1/functions",
        "functions_show_all",
        functions.show_all,
        Reply(200, functions.FunctionsAnswer, "A page."),
        *_PAGING,
        _CONSISTENCY,
    ),
    read_route(
        "/v1/functions/{function}",
        "functions_show",
        functions.show,
        Reply(200, functions.FunctionAnswer, "The function."),
        _CONSISTENCY,
        problems=(404, 409, *_READING),
        gives=(JSON,),  # a schema can have numbers that are too large for msgpack
    ),
    Route(
        "DELETE /v1/functions/{function}",
        "functions_forget",
        functions.forget,
        Scope.ADMIN,
        replies=(Reply(200, functions.ForgottenAnswer),),
        problems=(404, 409, *_READING),
    ),
    read_route(
        "/v1/workers",
        "workers_show_all",
        workers.show_all,
        Reply(200, workers.WorkersAnswer, "A page."),
        Option("function", str, "Only workers that have this function."),
        *_PAGING,
        _CONSISTENCY,
        problems=(409, *_READING),
    ),
    Route(
        "PUT /v1/workers/{worker}",
        "workers_declare",
        workers.declare,
        Scope.OPERATE,
        fields=workers.WorkerFields,
        replies=_RENEWED,
        problems=(404, 409, *_CLUSTER, 507),
    ),
    Route(
        "POST /v1/workers/{worker}/renew",
        "workers_renew",
        workers.renew,
        Scope.OPERATE,
        fields=workers.RenewFields,
        replies=_RENEWED,
        problems=(404, *_CLUSTER),
    ),
    Route(
        "DELETE /v1/workers/{worker}",
        "workers_leave",
        workers.leave,
        Scope.OPERATE,
        replies=(Reply(200, workers.LeftAnswer),),
        problems=_READING,
    ),
    read_route(
        "/v1/cluster",
        "cluster_show",
        cluster.show,
        Reply(200, cluster.ClusterAnswer, "The status."),
    ),
    Route(
        "POST /v1/cluster/transfer",
        "cluster_transfer",
        cluster.transfer,
        Scope.ADMIN,
        fields=cluster.TransferFields,
        replies=(Reply(200, cluster.TransferAnswer),),
    ),
    _get(
        "/v1/cluster/limits",
        "cluster_show_limits",
        cluster.show_limits,
        Reply(200, cluster.LimitsAnswer),
        _CONSISTENCY,
    ),
    Route(
        "PATCH /v1/cluster/limits",
        "cluster_set_limits",
        cluster.set_limits,
        Scope.ADMIN,
        fields=cluster.LimitsFields,
        replies=(Reply(200, cluster.LimitsAnswer, "All limits, after the change."),),
        problems=_CLUSTER,
    ),
    Route(
        "GET /v1/cluster/snapshot",
        "cluster_download",
        snapshots.download,
        Scope.ADMIN,
        replies=(Reply(200, bytes, "The SQLite file.", (APPLIED_INDEX,)),),
        problems=(*_READING, 507),
        gives=(snapshots.TYPE,),
    ),
    Route(
        "POST /v1/cluster/backups",
        "cluster_report_backup",
        snapshots.report_backup,
        Scope.ADMIN,
        replies=(Reply(204),),
    ),
    read_route(
        "/v1/activity",
        "cluster_show_activity",
        activity.show_activity,
        Reply(200, activity.ActivityAnswer, "The activity."),
        Option("theme", ask.Theme, "Only the activity of this theme."),
        Option("task", ask.Group, "Only the attempts of this Django task in the theme."),
    ),
    read_route(
        "/v1/members",
        "members_show_all",
        members.show_all,
        Reply(200, members.MembersAnswer, "The members."),
    ),
    Route(
        "PUT /v1/members/{id}",
        "members_put",
        members.put,
        Scope.ADMIN,
        fields=members.MemberFields,
        replies=(Reply(200, members.ListedMember, "The member, after the change."),),
        problems=(409, *_READING),
    ),
    Route(
        "DELETE /v1/members/{id}",
        "members_remove",
        members.remove,
        Scope.ADMIN,
        options=(
            Option(
                "force",
                bool,
                "Remove the member even if too few other members are running for a majority.",
            ),
        ),
        replies=(Reply(200, members.MembersAnswer, "The remaining members."),),
        problems=(404, 409, *_READING),
    ),
    _get(
        "/v1/events",
        "events_follow",
        events.follow,
        Reply(200, str, "A stream of events.", (APPLIED_INDEX,), events.EVENTS),
        Option(
            "from",
            str,
            "Start after the event with this id, or after this index of the log. By default, "
            "only new events are sent.",
        ),
        Option("theme", str, "Only events of these themes: `ship,invoice`."),
        Option("kind", str, "Only events of these kinds: `created,removed`."),
        headers=("Last-Event-ID",),
        gives=(events.TYPE,),
    ),
    *(
        Route(
            f"GET {path}",
            name,
            handler,
            None,
            replies=(Reply(200, str, text), Reply(304, text="The browser's copy is up to date.")),
            problems=(404,),
            gives=gives,
        )
        for path, name, handler, text, gives in (
            ("/", "console_page", console.page, "The page.", console.PAGE_TYPES),
            (
                "/console/{folder}/{file}",
                "console_file",
                console.file,
                "The file.",
                console.FILE_TYPES,
            ),
        )
    ),
    _health("/livez", "health_live", health.live),
    _health("/readyz", "health_ready", health.ready),
    Route(
        "GET /metrics",
        "health_show",
        metrics.show,
        None,  # the handler requires the scope read, unless the server listens on loopback
        replies=(Reply(200, str, "The metrics, in the text format of Prometheus."),),
        problems=(401,),
        gives=("text/plain",),
    ),
    Route(
        "GET /openapi.json",
        "about_show",
        document.document_of(lambda: ROUTES),
        None,
        replies=(Reply(200, dict[str, Any], "This document."),),
        gives=(JSON,),
    ),
)

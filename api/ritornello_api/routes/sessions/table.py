"""The routes of sessions, parked messages, consumers, themes and events."""

from typing import Any

from msgspec import Struct

from ritornello_api.http.bodies import JSON, SESSION
from ritornello_api.http.calls import APPLIED_INDEX, EPOCH, PHASE
from ritornello_api.http.calls import SESSION as SESSION_HEADER
from ritornello_api.http.policies import PolicyFields
from ritornello_api.http.route import (
    CONSISTENCY,
    PAGING,
    READ_PROBLEMS,
    WRITE_PROBLEMS,
    Handler,
    Option,
    Reply,
    Route,
    by_key,
    read_route,
)
from ritornello_api.http.streams import EVENT_STREAM
from ritornello_api.node.gateway import ThemeOrder
from ritornello_api.routes.sessions import (
    consumers,
    events,
    listing,
    operate,
    operations,
    output,
    parked_messages,
    themes,
)
from ritornello_api.schemas import requests
from ritornello_api.schemas.responses import (
    CancelledAnswer,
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
from ritornello_api.security import Scope

# Error statuses of routes that change a single session, and of routes that also store data.
_SESSION = (404, 409, 412, *WRITE_PROBLEMS)
_STORING = (*_SESSION, 507)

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
        "failed",
        bool,
        "`true`: only sessions whose last attempt failed or lost its worker, and that were not "
        "unparked since. `false`: only the others.",
    ),
    Option(
        "older_than",
        requests.Duration,
        "Only sessions that have not changed for this long: `5m`, `3d`.",
    ),
    Option(
        "sort",
        listing.SessionOrder,
        "`newest`: most recently created first, across all themes.",
    ),
    *PAGING,
    CONSISTENCY,
)

_REVISED = ("ETag",)
_SHOWN = ("ETag", EPOCH, SESSION_HEADER, PHASE, APPLIED_INDEX)

_VERBS: tuple[tuple[str, Handler, type[requests.Request], Any, tuple[int, ...]], ...] = (
    ("append", operations.append, requests.Append, RevisionAnswer, _STORING),
    ("replace", operations.replace, requests.Replace, RevisionAnswer, _STORING),
    ("store", operations.store, requests.Store, StoredAnswer, _SESSION),
    ("finish", operations.finish, requests.Finish, RevisionAnswer, _STORING),
    ("send", operations.send, requests.Send, SentAnswer, _STORING),
    ("link", operations.link, requests.Link, LinkedAnswer, _STORING),
    ("publish", operations.publish, requests.Publish, RevisionAnswer, _STORING),
    ("set_values", operations.set_values, requests.SetValues, RevisionAnswer, _STORING),
    ("reset_failures", operations.reset_failures, requests.ResetFailures, RevisionAnswer, _STORING),
    ("touch", operations.touch, requests.Touch, RevisionAnswer, _STORING),
    ("park", operations.park, requests.Park, RevisionAnswer, _SESSION),
    ("unpark", operations.unpark, requests.Unpark, StoredAnswer, _SESSION),
    ("cancel", operations.cancel, requests.Cancel, CancelledAnswer, _SESSION),
    ("bring_forward", operations.bring_forward, requests.BringForward, StoredAnswer, _SESSION),
    ("set_priority", operations.set_priority, requests.SetPriority, RevisionAnswer, _SESSION),
)


def _of_a_session(path: str) -> list[Route]:
    """The routes of a single session, by id or by theme and key."""
    return [
        Route(
            f"GET {path}",
            "sessions_show",
            operations.show,
            Scope.READ,
            options=(
                CONSISTENCY,
                Option(
                    "wait",
                    requests.Duration,
                    "How long to wait until the session is done, parked or removed: `20` seconds, "
                    "`1m`.",
                ),
                Option(
                    "messages_from",
                    requests.WholeNumber,
                    "Omit chunks, and return only the messages from this number on.",
                ),
                Option(
                    "value",
                    requests.ValueName,
                    "Omit chunks and messages, and return the published value with this name.",
                ),
            ),
            headers=("If-None-Match",),
            replies=(
                Reply(200, SessionView, "The session.", _SHOWN),
                Reply(304, text="The session has not changed.", headers=_SHOWN),
            ),
            problems=(404, *READ_PROBLEMS),
            gives=SESSION,
        ),
        Route(
            f"GET {path}/values",
            "sessions_values",
            operations.values,
            Scope.READ,
            options=(CONSISTENCY,),
            replies=(Reply(200, operations.SessionValues),),
            problems=(404, *READ_PROBLEMS),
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
            problems=(404, *READ_PROBLEMS),
            gives=(EVENT_STREAM,),
            run_in="id" if "{id}" in path else "",
        ),
        Route(
            f"DELETE {path}",
            "sessions_remove",
            operations.remove,
            Scope.OPERATE,
            asks=requests.Remove,
            replies=(Reply(200, RevisionAnswer, "The session was removed.", _REVISED),),
            problems=_SESSION,
        ),
        Route(
            f"POST {path}/acquire",
            "sessions_take",
            operations.take,
            Scope.OPERATE,
            asks=requests.Take,
            headers=("Ritornello-Consumer",),
            replies=(Reply(200, SessionView, "The acquired session.", _SHOWN),),
            problems=_STORING,
            gives=SESSION,
        ),
        Route(
            f"POST {path}/park_message",
            "sessions_park_message",
            parked_messages.park,
            Scope.OPERATE,
            options=(Option("number", requests.WholeNumber, "The message's number. Required."),),
            replies=(Reply(200, StoredAnswer, "The session is due now.", _REVISED),),
            problems=_STORING,
        ),
        *(
            Route(
                f"POST {path}/{verb}",
                f"sessions_{verb}",
                handler,
                Scope.OPERATE,
                asks=asks,
                headers=("Ritornello-Consumer",) if asks is requests.Touch else (),
                replies=(
                    Reply(
                        200,
                        answer,
                        headers=_REVISED if answer in (RevisionAnswer, StoredAnswer) else (),
                    ),
                ),
                problems=problems,
                allows_enqueue=asks is requests.Send,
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
        problems=(404, *WRITE_PROBLEMS, 507),
    )


SESSION_ROUTES = (
    Route(
        "POST /v1/themes/{theme}/sessions",
        "sessions_create",
        operations.create,
        Scope.OPERATE,
        asks=requests.New,
        headers=("Ritornello-Consumer",),
        replies=(
            Reply(201, CreatedAnswer, "The new session.", ("ETag", "Location", EPOCH)),
            Reply(200, CreatedAnswer, "The session that has the key.", ("ETag", "Location", EPOCH)),
        ),
        problems=(404, 409, *WRITE_PROBLEMS, 507),
        allows_enqueue=True,
    ),
    read_route(
        "/v1/themes/{theme}/sessions",
        "sessions_show_all",
        listing.show_all,
        Reply(200, listing.SessionListAnswer, "A page.", (APPLIED_INDEX,)),
        *_LISTING,
        problems=(404, *READ_PROBLEMS),
    ),
    read_route(
        "/v1/sessions",
        "sessions_find",
        listing.find,
        Reply(200, listing.SessionListAnswer, "A page.", (APPLIED_INDEX,)),
        *_LISTING,
        problems=READ_PROBLEMS,
    ),
    Route(
        "POST /v1/acquire",
        "sessions_acquire",
        operations.acquire,
        Scope.OPERATE,
        asks=requests.Acquire,
        headers=("Ritornello-Consumer",),
        replies=(
            Reply(200, SessionsAnswer, "The acquired sessions."),
            Reply(204, text="No session became due before the timeout."),
        ),
        problems=(*WRITE_PROBLEMS, 507),
        gives=SESSION,
    ),
    *_of_a_session("/v1/sessions/{id}"),
    *by_key(_of_a_session("/v1/themes/{theme}/keys/{key}")),
    Route(
        "POST /v1/txn",
        "sessions_transact",
        operations.transact,
        Scope.OPERATE,
        asks=requests.Txn,
        headers=("Ritornello-Consumer",),
        replies=(Reply(200, TxnAnswer, "All operations were applied."),),
        problems=_STORING,
        allows_enqueue=True,
    ),
)

MESSAGE_ROUTES = (
    read_route(
        "/v1/parked_messages",
        "messages_show_all",
        parked_messages.show_all,
        Reply(200, parked_messages.ParkedMessagesAnswer, "A page."),
        Option("theme", str, "Only messages that were sent to this theme or function."),
        Option("key", str, "Only messages that were sent to this key."),
        *PAGING,
        CONSISTENCY,
        problems=READ_PROBLEMS,
    ),
    read_route(
        "/v1/parked_messages/{id}",
        "messages_show",
        parked_messages.show,
        Reply(200, parked_messages.ParkedMessageView, "The message."),
        problems=(404, *READ_PROBLEMS),
    ),
    Route(
        "POST /v1/parked_messages/{id}/resend",
        "messages_resend",
        parked_messages.resend,
        Scope.OPERATE,
        fields=parked_messages.ResendFields,
        replies=(Reply(200, SentAnswer, "The message was sent, and is no longer parked."),),
        problems=(404, 409, *WRITE_PROBLEMS, 507),
    ),
    Route(
        "DELETE /v1/parked_messages/{id}",
        "messages_delete",
        parked_messages.delete,
        Scope.OPERATE,
        replies=(Reply(200, parked_messages.ParkedMessageView, "The deleted message."),),
        problems=(404, *WRITE_PROBLEMS),
    ),
)

CONSUMER_ROUTES = (
    Route(
        "POST /v1/consumers/{name}/heartbeat",
        "consumers_heartbeat",
        consumers.heartbeat,
        Scope.OPERATE,
        replies=(Reply(200, HeldAnswer),),
        problems=WRITE_PROBLEMS,
    ),
    read_route(
        "/v1/operate",
        "sessions_operate",
        operate.operate,
        Reply(101, text="The WebSocket."),
        gives=(JSON,),
        problems=(426, 503),
        allows_enqueue=True,
    ),
)

THEME_ROUTES = (
    read_route(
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
        *PAGING,
        CONSISTENCY,
        problems=READ_PROBLEMS,
    ),
    read_route(
        "/v1/themes/{theme}",
        "themes_show",
        themes.show,
        Reply(200, themes.ThemeAnswer, "The theme."),
        CONSISTENCY,
        problems=(404, *READ_PROBLEMS),
    ),
    _theme_change(
        "PATCH", "policy", "themes_set_policy", themes.set_policy, Scope.ADMIN, PolicyFields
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
        PolicyFields,
    ),
    _theme_change("POST", "pause", "themes_pause", themes.pause, Scope.ADMIN),
    _theme_change("POST", "resume", "themes_resume", themes.resume, Scope.ADMIN),
)

EVENT_ROUTES = (
    read_route(
        "/v1/events",
        "events_follow",
        events.follow,
        Reply(200, str, "A stream of events.", (APPLIED_INDEX,), events.EVENTS),
        Option(
            "from",
            str,
            "Start after the event with this id, or after this log index. By default, only new "
            "events are sent.",
        ),
        Option(
            "last",
            requests.WholeNumber,
            "Without `from`, start with up to this many recent events that pass the filters.",
        ),
        Option("theme", str, "Only events of these themes: `ship,invoice`."),
        Option("kind", str, "Only events of these kinds: `created,removed`."),
        headers=("Last-Event-ID",),
        gives=(EVENT_STREAM,),
        problems=READ_PROBLEMS,
    ),
)

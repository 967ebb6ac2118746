"""The routes of runs and their questions."""

from dataclasses import replace
from functools import partial
from typing import Any, Literal

from ritornello_api.http.bodies import JSON
from ritornello_api.http.route import (
    CURSOR,
    LIMIT,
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
from ritornello_api.routes.runs import (
    actions,
    cancel_and_repair,
    counts,
    deleting,
    lists,
    questions,
    requests,
    responses,
    show,
    start_and_send,
    statistics,
)
from ritornello_api.runs.bulk_actions import ActionFields
from ritornello_api.schemas.requests import Duration, PageSize
from ritornello_api.security import Scope
from ritornello_runs.answers import Run, RunChanges, RunCounts, RunPhase

_READING = (404, 409, *READ_PROBLEMS)
_get = partial(read_route, problems=_READING, gives=(JSON,))
_writing = partial(Route, problems=(*_READING, 412, 422, 507), gives=(JSON,))
_TIME = "`90m`, `1d`, `yesterday`, or a date such as `2030-01-31 09:00`, by default in UTC."

_END = Option("end", str, "The `end` of an earlier round.")
_FILTERS = (
    Option("ended", bool, "Ended runs instead of open ones."),
    Option("id", str, "Only the run with this id."),
    Option("function", str, "Only runs of this function."),
    Option("key", str, "Only runs with this key."),
    Option("group", str, "Only runs of this group."),
    Option(
        "search",
        str,
        "Only runs with this id, key or group. For open runs, a case-insensitive substring of the "
        "key or group is enough.",
    ),
    Option("parent", str, "Only runs that the run with this id has started."),
    Option("phase", RunPhase, "Only runs in this phase."),
    Option("failed", bool, "Only runs that have had a failure. With `false`, only the others."),
    Option("since", str, f"Only runs that have ended, or else changed, since then: {_TIME}"),
    Option("until", str, "Only runs that have ended, or else begun, before then."),
    Option("cause", str, "Only runs with this cause, as in counts, or this type of error."),
    Option("step", str, "Only open runs that have failed in this step."),
    Option("reason", str, "Only open runs whose last reason contains this text. Ignores case."),
    Option("older_than", Duration, "Only open runs that have not changed for this long."),
)
_ARGUMENT = Option(
    "argument",
    str,
    "Only runs with this whole text, number or key in their arguments, at any depth. The response "
    "counts the runs that remain `unsearched`. It cannot be combined with `search`.",
)
_RUN = Reply(200, Run, "The run.")


def _post(
    path: str,
    name: str,
    handler: Handler,
    fields: Any,  # noqa: ANN401 - a type
    *replies: Reply,
    scope: Scope = Scope.OPERATE,
) -> Route:
    traced = ("traceparent", "tracestate") if handler is start_and_send.start else ()
    headers = ("Idempotency-Key", *traced)
    return _writing(
        f"POST {path}",
        name,
        handler,
        scope,
        fields=fields,
        headers=headers,
        replies=replies,
        allows_enqueue=scope is Scope.CALL,
    )


def _delete(path: str, name: str, handler: Handler, done: str) -> Route:
    reply = Reply(200, responses.RunDeletedAnswer, done)
    return _writing(f"DELETE {path}", name, handler, Scope.ADMIN, replies=(reply,))


def _of_a_run(path: str) -> tuple[Route, ...]:
    """The routes of a single run, by id or by function and key."""
    return (
        _get(
            path,
            "runs_show",
            show.show,
            _RUN,
            Option("wait", Duration, "How long to wait for the run to end: `20` seconds, `1m`."),
            _END,
        ),
        _get(
            f"{path}/steps",
            "runs_steps",
            show.steps,
            Reply(200, responses.StepsAnswer, "A page."),
            LIMIT,
            Option("cursor", str, "The number of the entry before the page."),
            _END,
        ),
        _post(
            f"{path}/messages/{{message}}",
            "runs_send",
            start_and_send.send,
            bytes,
            Reply(200, responses.RunSentAnswer, "The cluster has stored the message."),
            scope=Scope.CALL,
        ),
        _post(
            f"{path}/cancel",
            "runs_cancel",
            cancel_and_repair.cancel,
            requests.CancelFields,
            Reply(200, responses.RunCancelledAnswer, "The run has ended, or will clean up."),
        ),
        _post(
            f"{path}/rewind", "runs_rewind", cancel_and_repair.rewind, requests.RewindFields, _RUN
        ),
        _post(
            f"{path}/forget", "runs_forget", cancel_and_repair.forget, requests.ForgetFields, _RUN
        ),
        _post(f"{path}/unpark", "runs_unpark", cancel_and_repair.unpark, requests.NoFields, _RUN),
        _post(
            f"{path}/bring_forward",
            "runs_bring_forward",
            cancel_and_repair.bring_forward,
            requests.NoFields,
            _RUN,
        ),
        _delete(path, "runs_delete", deleting.delete, "The run is deleted."),
        _delete(
            f"{path}/history",
            "runs_delete_history",
            deleting.delete_history,
            "The history of the run is deleted.",
        ),
    )


RUN_ROUTES = (
    _post(
        "/v1/functions/{function}/runs",
        "runs_start",
        start_and_send.start,
        requests.StartFields,
        Reply(201, responses.StartedRun, "The new run.", ("Location",)),
        Reply(200, responses.StartedRun, "The run that has the key.", ("Location",)),
        scope=Scope.CALL,
    ),
    _get(
        "/v1/runs",
        "runs_show_all",
        lists.show_all,
        Reply(200, responses.RunsAnswer, "A page."),
        *_FILTERS,
        _ARGUMENT,
        LIMIT,
        CURSOR,
    ),
    _get(
        "/v1/run_counts",
        "runs_count",
        counts.count,
        Reply(200, RunCounts, "The counts."),
        *_FILTERS,
        _ARGUMENT,
        Option("by", Literal["cause", "group"], "What to count by. Default: `cause`."),
    ),
    replace(
        _post(
            "/v1/run_actions",
            "runs_act",
            actions.act,
            ActionFields,
            Reply(200, RunChanges),
        ),
        options=(*_FILTERS, LIMIT, CURSOR),
    ),
    *_of_a_run("/v1/runs/{id}"),
    _post(
        "/v1/runs/{id}/erase",
        "runs_erase",
        deleting.erase,
        requests.NoFields,
        Reply(200, RunChanges),
        scope=Scope.ADMIN,
    ),
    *by_key(_of_a_run("/v1/functions/{function}/keys/{key}")),
    _post(
        "/v1/functions/{function}/run_now",
        "runs_run_now",
        cancel_and_repair.run_now,
        requests.NoFields,
        _RUN,
    ),
    _get(
        "/v1/functions/{function}/stats",
        "runs_stats",
        statistics.stats,
        Reply(200, responses.StatsAnswer, "The counts."),
        Option("since", str, f"By default, a week before `until`: {_TIME}"),
        Option("until", str, "By default, now."),
        Option("buckets", PageSize, "The approximate number of time buckets. Default: 48."),
    ),
)

QUESTION_ROUTES = (
    read_route(
        "/v1/questions",
        "questions_show_all",
        questions.show_all,
        Reply(200, questions.QuestionsAnswer, "A page."),
        Option("theme", str, "Only questions of this function."),
        Option("session", str, "Only questions of the run with this id."),
        *PAGING,
        run_in="session",
        problems=READ_PROBLEMS,
    ),
    Route(
        "POST /v1/questions/{question}/answer",
        "questions_answer",
        questions.answer,
        Scope.OPERATE,
        fields=questions.ChoiceFields,
        replies=(Reply(200, questions.ChoiceAnswer, "Your answer was accepted."),),
        problems=(404, 409, *WRITE_PROBLEMS, 507),
    ),
)

"""The routes of functions and workers."""

from ritornello_api.http.bodies import JSON
from ritornello_api.http.route import (
    CONSISTENCY,
    PAGING,
    READ_PROBLEMS,
    WRITE_PROBLEMS,
    Option,
    Reply,
    Route,
    read_route,
)
from ritornello_api.routes.functions import declared, workers
from ritornello_api.security import Scope

_RENEWED = (Reply(200, workers.RenewedAnswer, "The schedules of the worker's functions."),)

FUNCTION_ROUTES = (
    read_route(
        "/v1/functions",
        "functions_show_all",
        declared.show_all,
        Reply(200, declared.FunctionsAnswer, "A page."),
        *PAGING,
        CONSISTENCY,
        problems=READ_PROBLEMS,
    ),
    read_route(
        "/v1/functions/{function}",
        "functions_show",
        declared.show,
        Reply(200, declared.FunctionAnswer, "The function."),
        CONSISTENCY,
        problems=(404, 409, *READ_PROBLEMS),
        gives=(JSON,),  # a schema can have numbers that are too large for msgpack
    ),
    Route(
        "DELETE /v1/functions/{function}",
        "functions_forget",
        declared.forget,
        Scope.ADMIN,
        replies=(Reply(200, declared.ForgottenAnswer),),
        problems=(404, 409, *READ_PROBLEMS),
    ),
    read_route(
        "/v1/workers",
        "workers_show_all",
        workers.show_all,
        Reply(200, workers.WorkersAnswer, "A page."),
        Option("function", str, "Only workers that have this function."),
        *PAGING,
        CONSISTENCY,
        problems=(409, *READ_PROBLEMS),
    ),
    Route(
        "PUT /v1/workers/{worker}",
        "workers_declare",
        workers.declare,
        Scope.OPERATE,
        fields=workers.WorkerFields,
        replies=_RENEWED,
        problems=(404, 409, *WRITE_PROBLEMS, 507),
    ),
    Route(
        "POST /v1/workers/{worker}/renew",
        "workers_renew",
        workers.renew,
        Scope.OPERATE,
        fields=workers.RenewFields,
        replies=_RENEWED,
        problems=(404, 409, *WRITE_PROBLEMS),
    ),
    Route(
        "DELETE /v1/workers/{worker}",
        "workers_leave",
        workers.leave,
        Scope.OPERATE,
        replies=(Reply(200, workers.LeftAnswer),),
        problems=READ_PROBLEMS,
    ),
)

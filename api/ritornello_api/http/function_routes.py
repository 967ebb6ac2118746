"""The rows of the table of routes for functions and workers."""

from ritornello_api.http import functions, workers
from ritornello_api.http.bodies import JSON
from ritornello_api.http.route import Option, Reply, Route
from ritornello_api.security import Scope

_READING = (429, 503, 504)
_CHANGING = (422, *_READING)


def function_routes(consistency: Option, paging: tuple[Option, ...]) -> tuple[Route, ...]:
    """The routes, with options that other routes have too."""
    renewed = (Reply(200, workers.RenewedAnswer, "The schedules of the worker's functions."),)
    return (
        Route(
            "GET /v1/functions",
            functions.show_all,
            Scope.READ,
            "functions",
            options=(*paging, consistency),
            replies=(Reply(200, functions.FunctionsAnswer, "A page."),),
            problems=_READING,
        ),
        Route(
            "GET /v1/functions/{function}",
            functions.show,
            Scope.READ,
            "functions",
            options=(consistency,),
            replies=(Reply(200, functions.FunctionAnswer, "The function."),),
            problems=(404, 409, *_READING),
            gives=(JSON,),  # a schema can have numbers that are too large for msgpack
        ),
        Route(
            "DELETE /v1/functions/{function}",
            functions.forget,
            Scope.ADMIN,
            "functions",
            replies=(Reply(200, functions.ForgottenAnswer),),
            problems=(404, 409, *_READING),
        ),
        Route(
            "GET /v1/workers",
            workers.show_all,
            Scope.READ,
            "workers",
            options=(
                Option("function", str, "Only workers that have this function."),
                *paging,
                consistency,
            ),
            replies=(Reply(200, workers.WorkersAnswer, "A page."),),
            problems=(409, *_READING),
        ),
        Route(
            "PUT /v1/workers/{worker}",
            workers.declare,
            Scope.OPERATE,
            "workers",
            fields=workers.WorkerFields,
            replies=renewed,
            problems=(404, 409, *_CHANGING, 507),
        ),
        Route(
            "POST /v1/workers/{worker}/renew",
            workers.renew,
            Scope.OPERATE,
            "workers",
            fields=workers.RenewFields,
            replies=renewed,
            problems=(404, *_CHANGING),
        ),
        Route(
            "DELETE /v1/workers/{worker}",
            workers.leave,
            Scope.OPERATE,
            "workers",
            replies=(Reply(200, workers.LeftAnswer),),
            problems=_READING,
        ),
    )

"""All routes, in the order of the OpenAPI document. The router and the tests use them too."""

from typing import Any

from ritornello_api.http.bodies import JSON
from ritornello_api.http.route import Reply, Route
from ritornello_api.routes.cluster.table import CLUSTER_ROUTES, HEALTH_ROUTES
from ritornello_api.routes.functions.table import FUNCTION_ROUTES
from ritornello_api.routes.runs.table import QUESTION_ROUTES, RUN_ROUTES
from ritornello_api.routes.sessions.table import (
    CONSUMER_ROUTES,
    EVENT_ROUTES,
    MESSAGE_ROUTES,
    SESSION_ROUTES,
    THEME_ROUTES,
)
from ritornello_api.routes.site import document
from ritornello_api.routes.site.table import ACCESS_ROUTES, CONSOLE_ROUTES

ROUTES: tuple[Route, ...] = (
    *SESSION_ROUTES,
    *RUN_ROUTES,
    *QUESTION_ROUTES,
    *MESSAGE_ROUTES,
    *CONSUMER_ROUTES,
    *ACCESS_ROUTES,
    *THEME_ROUTES,
    *FUNCTION_ROUTES,
    *CLUSTER_ROUTES,
    *EVENT_ROUTES,
    *CONSOLE_ROUTES,
    *HEALTH_ROUTES,
    Route(
        "GET /openapi.json",
        "about_show",
        document.document_of(lambda: ROUTES),
        None,
        replies=(Reply(200, dict[str, Any], "This document."),),
        gives=(JSON,),
    ),
)

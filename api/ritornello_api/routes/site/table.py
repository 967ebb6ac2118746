"""The routes for signing in, and those of the console."""

from ritornello_api.http.route import READ_PROBLEMS, Handler, Reply, Route
from ritornello_api.routes.site import access, console
from ritornello_api.security import Scope


def _static(path: str, name: str, handler: Handler, text: str, gives: tuple[str, ...]) -> Route:
    return Route(
        f"GET {path}",
        name,
        handler,
        None,
        replies=(Reply(200, str, text), Reply(304, text="The browser's copy is up to date.")),
        problems=(404,),
        gives=gives,
    )


ACCESS_ROUTES = (
    Route(
        "GET /v1/me",
        "access_me",
        access.me,
        None,  # callers without a token learn here whether a token is required
        replies=(Reply(200, access.MeAnswer, "Your name and permissions."),),
        problems=(401,),
    ),
    Route(
        "POST /v1/ticket",
        "access_ticket",
        access.ticket,
        Scope.READ,
        fields=access.TicketFields,
        replies=(Reply(200, access.TicketAnswer, "The ticket, or the expiry of the cookie."),),
        problems=(404, *READ_PROBLEMS),
    ),
    Route(
        "DELETE /v1/ticket",
        "access_sign_out",
        access.sign_out,
        None,  # must also work if the cookie has expired
        replies=(Reply(204, text="The cookie was deleted."),),
    ),
)

CONSOLE_ROUTES = (
    _static("/", "console_page", console.page, "The page.", console.PAGE_TYPES),
    _static(
        "/console/{folder}/{file}", "console_file", console.file, "The file.", console.FILE_TYPES
    ),
)

"""Lists sessions of one theme, or of all themes, page by page."""

from typing import Literal, get_args

from aiohttp import web
from msgspec import Struct

from ritornello_api.http.calls import APPLIED_INDEX, Call, flag_in, number_in
from ritornello_api.http.cursors import cursor_in, cursor_text
from ritornello_api.node.views import phases_of
from ritornello_api.schemas.conversions import key_of
from ritornello_api.schemas.problems import bad_request
from ritornello_api.schemas.responses import PhaseName, SessionView
from ritornello_api.schemas.times import duration_ms
from ritornello_api.sessions import listing
from ritornello_state import Phase

SessionOrder = Literal["newest"]

_PAGE = 100
_PAGE_MAX = 1000
_TEXT_CHARS_MAX = 4096

_FILTERS = ("key", "phase", "key_prefix", "key_part", "group", "consumer", "reason", "older_than")
_OPTIONS = (*_FILTERS, "failed", "sort", "cursor", "limit", "consistency")


class SessionListAnswer(Struct, kw_only=True):
    """A page of sessions without their chunks, sorted by theme and id unless `sort` is given.

    `cursor` is null on the last page only. Other pages may be short, or even empty.
    """

    sessions: list[SessionView]
    cursor: str | None = None


async def show_all(call: Call) -> web.Response:
    """List the sessions of a theme.

    A session that exists throughout pagination appears on exactly one page.
    """
    options = call.options(*_OPTIONS)
    theme = call.allowed_theme()
    (after,) = cursor_in(options, 0)
    query = _query(call, options, listing.ListPosition(theme, after))
    await call.catch_up_unless_stale()
    page = await listing.page(call.front.gateway, query)
    cursor = None if page.place is None else cursor_text(page.place.after)
    return _answer(call, page, cursor)


async def find(call: Call) -> web.Response:
    """List the sessions of all themes that the caller may see."""
    options = call.options(*_OPTIONS)
    query = _query(call, options, listing.ListPosition(*cursor_in(options, 0, 0)))
    await call.catch_up_unless_stale()
    page = await listing.page_of_all(call.front.gateway, query, call.principal.may_theme)
    cursor = None if page.place is None else cursor_text(*page.place)
    return _answer(call, page, cursor)


def _answer(call: Call, page: listing.Page, cursor: str | None) -> web.Response:
    return call.answer(
        SessionListAnswer(sessions=page.sessions, cursor=cursor),
        headers={APPLIED_INDEX: str(page.applied_index)},
    )


def _query(call: Call, options: dict[str, str], start: listing.ListPosition) -> listing.Query:
    """Parse the options of a list. Raises `Refusal`."""
    phase = options.get("phase")
    phases = None if phase is None else phases_of(phase)
    if phase is not None and not phases:
        phase_names = ", ".join(get_args(PhaseName))
        raise bad_request(f"phase is {phase[:40]!a}; write one of {phase_names}")
    if phase is None and options.get("consumer"):
        # Only active sessions have a consumer, so themes without active sessions can be skipped.
        phases = frozenset({Phase.ACTIVE})

    order = options.get("sort")
    if order is not None and order not in get_args(SessionOrder):
        raise bad_request(f"sort is {order[:40]!a}; write newest, or leave it out")

    for name in ("key", "key_prefix", "key_part", "group", "consumer", "reason"):
        length = len(options.get(name, ""))
        if length > _TEXT_CHARS_MAX:
            raise bad_request(f"{name} has {length} characters; the maximum is {_TEXT_CHARS_MAX}")

    age = options.get("older_than")
    age_ms = None if age is None else duration_ms(age)
    if age is not None and age_ms is None:
        raise bad_request(f"older_than is {age[:40]!a}; write a time such as 90, 5m or 3d")

    return listing.Query(
        start=start,
        limit=number_in(options, "limit", _PAGE, 1, _PAGE_MAX),
        is_newest_first=order == "newest",
        phases=phases,
        key=key_of(options["key"]) if "key" in options else b"",
        key_prefix=options.get("key_prefix", "").encode(),
        key_part=options.get("key_part", "").casefold(),
        group=options.get("group", ""),
        consumer=options.get("consumer", "").encode(),
        reason=options.get("reason", "").casefold(),
        failed=flag_in(options, "failed"),
        updated_ms=None if age_ms is None else call.front.gateway.time_ms - age_ms,
    )

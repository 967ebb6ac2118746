"""Themes: their policies, numbers of sessions, pause and resume."""

from typing import get_args

from aiohttp import web
from msgspec import UNSET, Struct, UnsetType

from ritornello_api.http.calls import Call, flag_in, number_in
from ritornello_api.http.cursors import cursor_in, cursor_text
from ritornello_api.http.policies import PolicyFields, PolicyView, with_names, with_numbers
from ritornello_api.http.settings import changes_in
from ritornello_api.http.worker_defaults import defaults_in, settle_defaults
from ritornello_api.node.gateway import ThemeOrder, ThemeView
from ritornello_api.schemas.problems import bad_request
from ritornello_state import encode
from ritornello_state.limits import THEME_MAX
from ritornello_state.operations import (
    Operation,
    Pause,
    ResetPolicy,
    Resume,
    SetPolicy,
)
from ritornello_state.policy import POLICY_RANGES

_PAGE = 100
_PAGE_MAX = 1000
_AT_ONCE = 20  # themes to read before the event loop can do other work


class ThemeAnswer(Struct, kw_only=True):
    """A theme, with the number of its sessions in each phase.

    `oldest_due_ms` is the earliest due time of the theme's ready sessions. `ended_last_minute` and
    `failed_last_minute` are counted by this node, and are null if it did not count this theme.

    A theme with `max_starts_per_minute` has `paced_until_ms`: the time until which its earlier
    starts have used up that limit.

    `defaults` are the settings that workers have declared, and `manual` the settings that an
    administrator has set. `policy` has the effective values.
    """

    theme: int
    theme_name: str | UnsetType = UNSET
    paused: bool
    overflows: bool | UnsetType = UNSET  # true while it gets no deliveries, as the cluster is full
    stored: int
    ready: int
    active: int
    parked: int
    done: int
    size_bytes: int
    oldest_due_ms: int | None
    paced_until_ms: int | UnsetType = UNSET
    ended_last_minute: int | None  # sessions that were finished, or removed unfinished
    failed_last_minute: int | None  # failed attempts
    is_function: bool  # a worker has declared it
    policy: PolicyView
    defaults: PolicyFields
    manual: list[str]


class ThemesAnswer(Struct, kw_only=True):
    """A page of themes. `cursor` is null on the last page."""

    themes: list[ThemeAnswer]
    cursor: str | None = None


def _answer(call: Call, view: ThemeView) -> ThemeAnswer:
    ended, failed = call.front.activity.last_minute(view.theme) or (None, None)
    policy = with_names((name, getattr(view.policy, name)) for name in POLICY_RANGES)
    return ThemeAnswer(
        theme=view.theme,
        theme_name=view.name or UNSET,
        is_function=call.front.gateway.is_declared(view.theme),
        paused=view.paused,
        overflows=view.overflows or UNSET,
        stored=view.stored,
        ready=view.ready,
        active=view.active,
        parked=view.parked,
        done=view.done,
        size_bytes=view.size_bytes,
        oldest_due_ms=view.oldest_due_ms,
        paced_until_ms=view.paced_until_ms if view.policy.max_starts_per_minute else UNSET,
        ended_last_minute=ended,
        failed_last_minute=failed,
        policy=PolicyView(**policy),
        defaults=PolicyFields(**with_names(view.defaults)),
        manual=list(view.manual),
    )


async def show_all(call: Call) -> web.Response:
    """List the themes that have sessions or their own policy."""
    query = call.options("sort", "paused", "limit", "cursor", "consistency")
    order = query.get("sort")
    if order is not None and order not in get_args(ThemeOrder):
        raise bad_request(f"sort is {order[:40]!a}; write one of {', '.join(get_args(ThemeOrder))}")
    is_paused = flag_in(query, "paused")
    limit = number_in(query, "limit", _PAGE, 1, _PAGE_MAX)
    after = number_in(query, "cursor", -1, 0, THEME_MAX) if order is None else -1
    place = (0, 0) if order is None else cursor_in(query, 0, 0)
    await call.catch_up_unless_stale()
    gateway = call.front.gateway

    def is_wanted(theme: int) -> bool:
        may_see = call.principal.may_theme(theme)
        return may_see and (is_paused is None or gateway.is_paused(theme) == is_paused)

    # Ask for one theme more than the limit, to learn whether another page follows.
    if order is None:
        theme_ids = gateway.theme_ids(after, limit + 1, is_wanted)
        cursor = str(theme_ids[limit - 1]) if len(theme_ids) > limit else None
    else:
        places = await gateway.worst_themes(order, place, limit + 1, is_wanted)
        theme_ids = [theme for _, theme in places]
        cursor = cursor_text(*places[limit - 1]) if len(places) > limit else None

    answers: list[ThemeAnswer] = []
    for start in range(0, min(limit, len(theme_ids)), _AT_ONCE):
        page = theme_ids[start : min(start + _AT_ONCE, limit)]
        answers.extend(_answer(call, view) for view in gateway.themes(page))
        await gateway.turns.pause()  # reading a theme with sessions of many priorities takes long
    return call.answer(ThemesAnswer(themes=answers, cursor=cursor))


async def show(call: Call) -> web.Response:
    """Read a theme's policy, and the number of its sessions in each phase."""
    theme = call.theme
    call.options("consistency")
    call.principal.require_themes(theme)
    await call.catch_up_unless_stale()
    has_name = not call.parameters["theme"].isdigit()
    view = call.front.gateway.theme(theme, has_name=has_name)
    return call.answer(_answer(call, view))


async def set_policy(call: Call) -> web.Response:
    """Change some settings of a theme's policy."""
    theme = call.allowed_theme()
    changes = changes_in(await call.fields(PolicyFields))
    return await _change(call, theme, SetPolicy(theme, with_numbers(changes)))


async def reset_policy(call: Call) -> web.Response:
    """Reset a policy setting to its default."""
    theme = call.allowed_theme()
    await call.no_body()
    setting = call.parameters["setting"]
    if setting not in POLICY_RANGES:
        raise bad_request(f"{setting[:40]!a} is not a setting: use {', '.join(POLICY_RANGES)}")
    return await _change(call, theme, ResetPolicy(theme, setting))


async def set_defaults(call: Call) -> web.Response:
    """Replace the defaults of a theme's policy. Workers send the values from their code.

    Settings that an administrator has set keep their values. So do stricter limits of live workers.
    """
    theme = call.allowed_theme()
    defaults = defaults_in(await call.fields(PolicyFields))
    await call.catch_up()
    await settle_defaults(call, theme, defaults, is_starting=True)
    return call.answer(_answer(call, call.front.gateway.theme(theme)))


async def pause(call: Call) -> web.Response:
    """Pause a theme: its sessions are not delivered until you resume it."""
    theme = call.allowed_theme()
    await call.no_body()
    return await _change(call, theme, Pause(theme))


async def resume(call: Call) -> web.Response:
    """Resume a paused theme."""
    theme = call.allowed_theme()
    await call.no_body()
    return await _change(call, theme, Resume(theme))


async def _change(call: Call, theme: int, operation: Operation) -> web.Response:
    await call.submit(encode(operation))
    return call.answer(_answer(call, call.front.gateway.theme(theme)))

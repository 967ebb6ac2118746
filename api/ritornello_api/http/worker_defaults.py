"""Chooses a theme's policy defaults among those of its live workers.

Workers with different code overlap in each deployment, and each relies on its own limits. So the
strictest live limit applies. Other settings are those of the last worker to start, for as long as a
live worker has them. Each renewal repeats a worker's defaults, and so corrects the theme's.
"""

from msgspec import Struct

from ritornello_api.http.calls import Call
from ritornello_api.http.policies import with_names, with_numbers
from ritornello_api.http.settings import settings_in
from ritornello_api.node.worker_themes import Settings
from ritornello_api.schemas.problems import Refusal, of_failure
from ritornello_api.telemetry.audit import DONE
from ritornello_state import encode
from ritornello_state.errors import OutOfRange
from ritornello_state.operations import SetDefaults
from ritornello_state.policy import POLICY_RANGES

# For each of these, the lowest value above 0 is the strictest.
_LIMITS = (
    "in_order",
    "max_active",
    "max_active_per_group",
    "max_attempts",
    "max_sessions",
    "max_starts_per_minute",
    "max_starts_per_minute_per_group",
    "take_turns",
)


def defaults_in(fields: Struct) -> Settings:
    """The defaults in a body. Raises `Refusal`, so that a bad value cannot block other workers."""
    defaults = dict(with_numbers(settings_in(fields)))
    for name, value in defaults.items():
        allowed = POLICY_RANGES[name]
        if not allowed.minimum <= value <= allowed.maximum:
            raise Refusal(of_failure(OutOfRange(name, value, allowed.minimum, allowed.maximum)))
    return defaults


async def settle_defaults(call: Call, theme: int, own: Settings, *, is_starting: bool) -> None:
    """Update a theme's defaults, for a worker that has `own`. Raises `Refusal`."""
    gateway = call.front.gateway
    record = gateway.state.theme(theme)
    stored = {} if record is None or record.defaults is None else dict(record.defaults.settings)
    if own == stored:  # the usual case
        return

    live = gateway.worker_themes.live_defaults(theme)
    if not gateway.worker_themes.knows_all:
        live.append(stored)  # a worker that this node has not heard from may rely on them
    keeps_others = not is_starting and _without_limits(stored) in map(_without_limits, live)
    defaults = _without_limits(stored if keeps_others else own) | _strictest([own, *live])
    if defaults != stored:
        await call.submit(encode(SetDefaults(theme, tuple(defaults.items()))))
        details = {"theme": gateway.theme_label(theme), **with_names(defaults.items())}
        call.front.audit.write(call.actor, "themes_set_defaults", DONE, details)


def _without_limits(defaults: Settings) -> Settings:
    return {name: value for name, value in defaults.items() if name not in _LIMITS}


def _strictest(all_defaults: list[Settings]) -> Settings:
    """The strictest value of each limit that any of these defaults has."""
    limits = {}
    for name in _LIMITS:
        values = [defaults[name] for defaults in all_defaults if name in defaults]
        if values:
            limits[name] = min(filter(None, values), default=0)  # 0 means no limit
    return limits

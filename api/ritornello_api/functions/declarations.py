"""What a worker says about a function.

The state keeps a declaration as the JSON of `Declaration`. Unknown fields are dropped, so that
workers of later releases can declare their functions too.
"""

from collections.abc import Collection, Iterable
from difflib import get_close_matches
from functools import lru_cache
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from ritornello_api.node.gateway import Gateway
from ritornello_api.schemas.problems import bad_request, refusal
from ritornello_api.security import Principal
from ritornello_state.limits import TIME_MAX_MS

_Text = Annotated[str, Meta(max_length=500)]
_SCHEMA_DEPTH_MAX = 64  # so that no answer is too deep to encode
_HAS_FUNCTION = (
    "{0} is a durable function, so a handler would destroy its runs: choose another theme. If the "
    "function is retired and has no open runs, send DELETE /v1/functions/{0} instead"
)
_nearest = lru_cache(64)(get_close_matches)  # matching is slow, and callers repeat their mistakes


class Parameter(Struct, frozen=True, kw_only=True):
    """A parameter of a function. `args` and `kwargs` take all further arguments."""

    name: _Text
    kind: Literal["positional", "either", "keyword", "args", "kwargs"] = "either"
    required: bool = True


class Schedule(Struct, frozen=True, kw_only=True):
    """A function's schedule. It has either `every_ms` or `cron`."""

    every_ms: Annotated[int, Meta(ge=1, le=TIME_MAX_MS)] | None = None
    cron: _Text | None = None
    zone: _Text | None = None
    missed: Literal["once", "skip"] = "once"
    give_way: bool = False


class Declaration(Struct, frozen=True, kw_only=True):
    """One version of a function.

    `attempts` is null if there is no limit. Only nodes of 0.12.0 read `undo`.
    `history` says how long the details of ended runs are kept: not at all (`summary`), for
    `keep_ms` (`keep`), or as long as the summary (`full`). Old declarations have `minimal`,
    which means `summary`. `schema` is a JSON Schema of the arguments, for forms and validation.
    The runs of a `sealed` function cannot be started over HTTP. In local mode, workers report the
    function's `file`, to warn if another script has a function of the same name.
    """

    parameters: list[Parameter]
    doc: _Text = ""
    attempts: Annotated[int, Meta(ge=1, le=2**53)] | None
    undo: bool = False
    keep_ms: Annotated[int, Meta(ge=0, le=TIME_MAX_MS)]
    history: Literal["summary", "keep", "full", "minimal"] = "keep"
    schedule: Schedule | None = None
    schema: dict[str, Any] | None = None
    # The next two fields are not encoded if unset, so declarations without them keep their hashes.
    sealed: bool | UnsetType = UNSET
    file: _Text | UnsetType = UNSET


class Declared(NamedTuple):
    """The declarations of a function that count, without their schemas."""

    deciding: Declaration
    live: tuple[Declaration, ...]  # newest first; empty without workers

    @property
    def schedule(self) -> Schedule | None:
        """The schedule of the newest live declaration that has one."""
        return next(
            (declaration.schedule for declaration in self.live if declaration.schedule is not None),
            None,
        )

    @property
    def last_schedule(self) -> Schedule | None:
        """Like `schedule`, but it stays when the last worker goes."""
        return self.schedule or self.deciding.schedule


def declared(gateway: Gateway, theme: int) -> Declared | None:
    """The declarations of a function; None if it has none."""
    function = gateway.function(theme)
    if function is None:
        return None
    live = tuple(without_schema(declaration.body) for declaration in function.live)
    return Declared(without_schema(function.deciding.body), live)


def is_declared_sealed(gateway: Gateway, theme: int) -> bool:
    """Whether new runs of a function must be sealed, which the server cannot do."""
    declarations = declared(gateway, theme)
    if declarations is None:
        return False
    return any(declaration.sealed for declaration in declarations.live or [declarations.deciding])


def undeclared(gateway: Gateway, user: Principal, name: str) -> str:
    """Say that a function is unknown, and name the nearest function that the caller may use."""
    themes = filter(user.may_theme, gateway.state.functions)
    nearest = _nearest(name, tuple(str(gateway.theme_label(theme)) for theme in themes), 1)
    return f"no worker has declared {name}" + (f" (did you mean {nearest[0]}?)" if nearest else "")


decoded = msgspec.json.Decoder(Declaration).decode


@lru_cache(maxsize=8192)
def without_schema(body: bytes) -> Declaration:
    """Decode a stored declaration, and leave out its largest part."""
    return msgspec.structs.replace(decoded(body), schema=None)


def encoded(name: str, declaration: Declaration) -> bytes:
    """The body that the state keeps. Raises `Refusal`."""
    schedule = declaration.schedule
    if schedule is not None and (schedule.every_ms is None) == (schedule.cron is None):
        raise bad_request(f"the schedule of {name} needs either `every_ms` or `cron`")
    if _is_deeper(declaration.schema, _SCHEMA_DEPTH_MAX):
        raise bad_request(f"the schema of {name} has more than {_SCHEMA_DEPTH_MAX} levels")
    try:
        return msgspec.json.encode(declaration)
    except TypeError as error:  # a request in msgpack can have types that JSON lacks
        raise bad_request(f"the schema of {name} is not JSON") from error


def _is_deeper(value: object, depth: int) -> bool:
    if not isinstance(value, dict | list):
        return False
    inner = value.values() if isinstance(value, dict) else value
    return not depth or any(_is_deeper(child, depth - 1) for child in inner)


def refuse_handlers(
    gateway: Gateway, handled: Iterable[int], declaring: Collection[int] = ()
) -> None:
    """Raise `Refusal` if a handler would take a function's runs for jobs."""
    for theme in handled:
        if gateway.is_declared(theme) or theme in declaring:
            raise refusal("theme_conflict", _HAS_FUNCTION.format(gateway.theme_label(theme)))

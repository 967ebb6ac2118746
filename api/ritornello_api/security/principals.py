"""A client's identity and rights."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from hashlib import sha256

from ritornello_api.schemas.identifiers import theme_number
from ritornello_api.schemas.reserved import RESERVED_THEME
from ritornello_api.security.errors import Forbidden
from ritornello_state.limits import THEME_MAX
from ritornello_state.parked_messages import UNRECEIVED


class Scope(IntEnum):
    """The rights of a client. Each scope includes the previous ones, except for `ENQUEUE`.

    Only `OPERATE` and `ADMIN` include that, so ask `Principal.has_enqueue` instead of comparing.
    """

    ENQUEUE = 1  # create stored sessions, send messages and start runs, but read nothing
    READ = 2  # read sessions, themes, events and the cluster's status
    CALL = 3  # start runs and send messages to them, but only through the routes for runs
    OPERATE = 4  # create, acquire, change and end sessions
    ADMIN = 5  # change policies, limits and members, pause themes, transfer leadership, back up


@dataclass(frozen=True, slots=True)
class Themes:
    """A set of themes, as ranges.

    `edges` has the first theme of each range and the theme after its last, in strictly rising
    order. So a theme is in the set if an odd number of edges is less than or equal to it.
    """

    edges: tuple[int, ...]

    @classmethod
    def of(cls, ranges: Iterable[tuple[int, int]]) -> Themes:
        """Make a set from the first and last theme of each range, in any order."""
        edges: list[int] = []
        for first, last in sorted(ranges):
            if not 0 <= first <= last <= THEME_MAX:
                raise ValueError(f"{first}-{last} is not a range of themes within 0 to {THEME_MAX}")
            if edges and first <= edges[-1]:  # overlaps or touches the previous range
                edges[-1] = max(edges[-1], last + 1)
            else:
                edges += (first, last + 1)
        return cls(tuple(edges))

    @property
    def ranges(self) -> list[list[int]]:
        """The first and the last theme of each range."""
        ranges = zip(self.edges[::2], self.edges[1::2], strict=True)
        return [[first, end - 1] for first, end in ranges]

    def __contains__(self, theme: int) -> bool:
        return bisect_right(self.edges, theme) % 2 == 1


def theme_of_steps(theme: str) -> int | None:
    """The theme in which a function keeps the steps of its runs.

    A token for the function's theme is also valid for this theme.
    """
    return None if theme[:1].isdigit() else theme_number(f"steps.{theme}")


def theme_of_schedule(theme: str) -> int | None:
    """The theme of a handler's schedule. A token for the handler's theme is valid for it too."""
    is_range = theme[:1].isdigit() and not theme.isdigit()
    return None if is_range else theme_number(f"schedule.{theme}")


@dataclass(frozen=True, slots=True)
class Principal:
    """A client, as identified by its token. `name` is unique, and used in logs and rate limits."""

    name: str
    scope: Scope  # the highest of its scopes
    themes: Themes | None = None  # None: all themes
    expires_s: float = float("inf")  # seconds since 1970
    # The hash of the token, with which `Tokens.renew` finds the token again. The hash is not enough
    # to log in, but it does not belong in logs.
    digest: bytes = field(default=b"", repr=False)
    has_enqueue: bool = False  # whether `ENQUEUE` is among its scopes

    def may(self, scope: Scope) -> bool:
        return scope <= self.scope

    def may_theme(self, theme: int) -> bool:
        # No client may use the theme of parked messages, because each belongs to another theme.
        return theme != UNRECEIVED and (self.themes is None or theme in self.themes)

    @property
    def may_all_themes(self) -> bool:
        """Whether the client may use all themes, as requests about the whole cluster require."""
        return self.themes is None

    def require(self, scope: Scope) -> None:
        """Raise `Forbidden` unless the client has this scope."""
        if scope > self.scope:
            raise Forbidden(
                f"this requires a token with the scope {scope.name.lower()!r}, "
                f"but your token has {self.scope.name.lower()!r}"
            )

    def worker_id(self, worker: str) -> bytes:
        """A worker's id in the state.

        The id begins with a hash of the token's name, so no token can act for the workers of
        another token.
        """
        return f"{sha256(self.name.encode()).hexdigest()[:16]}/{worker}".encode(errors="replace")

    def require_themes(self, *themes: int) -> None:
        """Raise `Forbidden` unless the client may use these themes."""
        for theme in themes:
            if not self.may_theme(theme):
                refused = f"this token is not for theme {theme}"
                raise Forbidden(RESERVED_THEME if theme == UNRECEIVED else refused)

    def require_all_themes(self) -> None:
        """Raise `Forbidden` if the client is limited to some themes."""
        if self.themes is not None:
            raise Forbidden("this requires a token for all themes, but yours is limited to some")


ANYBODY = Principal("anybody", Scope.ADMIN)  # every client of a server without tokens

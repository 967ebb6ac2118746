"""Lists the live variables in the frames of a function, and those of its running loops."""

from collections.abc import Iterable
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any
from zlib import crc32

from msgspec import Struct

from ritornello.functions.execution.frames import (
    Line,
    is_function,
    is_of_program,
    line_of,
    place_of,
    variables_of,
)
from ritornello.functions.execution.guard.branches import Condition, branches_in
from ritornello.functions.execution.guard.liveness import Flow
from ritornello.functions.execution.guard.origins import Origin, origins_in

_SITES_MAX = 10_000  # a program may compile code for ever


class Site(Struct):
    """What is known about one position in the code. A site in a library has no variables."""

    code: CodeType
    line: Line
    checksum: bytes = b""  # covers the code, but not its line numbers
    live: list[str] = []  # the function's own live variables
    free: tuple[str, ...] = ()  # live variables of enclosing functions
    cells: tuple[str, ...] = ()  # the function's variables that inner functions use
    origins: dict[str, Origin] = {}
    fresh: frozenset[str] = frozenset()  # variables whose origin is a new id, the time or the like
    is_in_loop: bool = False
    # Variables of loops that are not read again. They stand for the items that are still to come.
    items: frozenset[str] = frozenset()
    conditions: list[Condition] = []  # the changing conditions that can lead to this site


class Variable(Struct):
    name: str
    value: Any
    site: Site
    is_item: bool  # see `Site.items`


_sites: dict[tuple[int, int, str], Site] = {}  # by the code's id, because its hash is slow


def variables_in(
    frames: Iterable[FrameType], package: str
) -> tuple[int, list[Variable], list[Site]]:
    """Return a checksum of the program's code, its variables, and its sites with doubtful branches.

    The innermost frame is first. A free variable counts only if one of the frames owns it. Others
    outlast the run, like globals.
    """
    checksum = 0
    variables = []
    doubtful_sites = []
    free: tuple[str, ...] = ()
    for frame in frames:
        code, offset = place_of(frame)
        site = _sites.get((id(code), offset, package)) or _new_site(frame, package)
        checksum = crc32(site.checksum, checksum)
        if site.conditions:
            doubtful_sites.append(site)

        names = site.live
        if free:
            names = sorted({*names, *(name for name in free if name in site.cells)})
        free += site.free

        if names:
            values = variables_of(frame)
            for name in names:
                is_item = name in site.items and name not in free
                variables.append(Variable(name, values.get(name), site, is_item))
    return checksum, variables, doubtful_sites


def _new_site(frame: FrameType, package: str) -> Site:
    code, offset = place_of(frame)
    site = Site(code, line_of(frame))
    analysis = _analyse(code) if is_of_program(frame, package) else None
    if analysis is not None:
        flow, checksum = analysis
        read = flow.live_after(offset)
        of_loops = flow.loop_variables_at(offset)
        live = sorted(name for name in read | of_loops if name[0].isalpha())
        site.is_in_loop = bool(of_loops)
        site.items = of_loops - read

        site.checksum = crc32(f"{live!r})".encode(), checksum).to_bytes(4)
        site.live = [name for name in live if name not in code.co_freevars]
        site.free = tuple(name for name in live if name in code.co_freevars)
        site.cells = code.co_cellvars

        if site.live or site.cells:
            site.origins = origins_in(code, site.line.number)
            site.fresh = frozenset(name for name, origin in site.origins.items() if origin.source)
            site.fresh -= site.items

        conditions = branches_in(code)
        site.conditions = [
            condition for condition in conditions if site.line.number in condition.following
        ]

    if len(_sites) >= _SITES_MAX:
        _sites.clear()
    _sites[id(code), offset, package] = site
    return site


@lru_cache(256)
def _analyse(code: CodeType) -> tuple[Flow, int] | None:
    """What all sites of a function share: its flow, and the beginning of their checksums."""
    if not is_function(code):
        return None
    # Runs have stored these checksums. Each is that of `repr((text, live))`.
    return Flow(code), crc32(f"({_text_of(code)!r}, ".encode())


def _text_of(constant: object) -> str:
    if isinstance(constant, CodeType):
        return repr((constant.co_code, constant.co_names, *map(_text_of, constant.co_consts)))
    return repr(sorted(map(repr, constant)) if isinstance(constant, frozenset) else constant)

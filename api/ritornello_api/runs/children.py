"""Finds the sessions that belong to a run: its child runs, its jobs, and its kept steps.

The state has no index for that, so an erasure reads all sessions that are newer than its runs.
"""

import asyncio
from collections import defaultdict
from collections.abc import Hashable
from typing import NamedTuple

from ritornello_api.node.gateway import Gateway
from ritornello_api.node.readonly import Session
from ritornello_api.schemas.identifiers import key_text, session_number, session_text, theme_number
from ritornello_runs.records import KEPT_STEPS, call_of
from ritornello_state import Phase
from ritornello_state.indexes.links import GENERATED_KEY
from ritornello_state.limits import THEME_MAX
from ritornello_state.parents import parent_in
from ritornello_state.parked_messages import UNRECEIVED

_TURN_IDS = 256  # ids to read before the node does other work
_NEXT_PAGE_S = 60  # how long an index is kept for the next page of an erasure


class Child(NamedTuple):
    id: int
    theme: int
    is_guess: bool  # only the key of a result suggests a child, and the history may know better


class Children:
    """An index by parent, which reads each session once."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._by_parent: defaultdict[int, list[Child]] = defaultdict(list)
        # The sessions with ids above `_after`, and up to `_last`, have been read.
        self._last = gateway.state.last_session_id
        self._after = self._last
        # Keep the themes' numbers, because a theme's name may not have reached the cluster.
        names = map(gateway.state.theme_name, gateway.state.functions)
        self._step_themes = {theme_number(KEPT_STEPS + name) for name in names}

    def are_steps(self, theme: int) -> bool:
        """Whether the sessions of a theme are kept steps."""
        name = self._gateway.state.theme_name(theme)
        return theme in self._step_themes or name.startswith(KEPT_STEPS)

    def of(self, parent: int) -> list[Child]:
        """The children that were read, and still have a session."""
        children = self._by_parent.get(parent, ())
        return [child for child in children if self._gateway.session_id(child.id)]

    async def read(self, oldest_parent: int) -> None:
        """Add the missing sessions. A child has a higher id than its parent."""
        last = self._gateway.state.last_session_id
        for after, until in ((oldest_parent, self._after), (self._last, last)):
            if after < until:
                for theme in self._gateway.some_theme_ids(THEME_MAX):
                    if theme != UNRECEIVED:  # parked messages can be many, and have no parent
                        await self._read_theme(theme, after, until)
        self._after = min(self._after, oldest_parent)
        self._last = last

    async def _read_theme(self, theme_id: int, after: int, until: int) -> None:
        while (theme := self._gateway.state.theme(theme_id)) is not None:
            ids = [id for id in theme.id_index.after(after, _TURN_IDS) if id <= until]
            for session in filter(None, map(self._gateway.state.session, ids)):
                self._add(session)
            await self._gateway.turns.pause()
            if len(ids) < _TURN_IDS:
                return
            after = ids[-1]

    def _add(self, session: Session) -> None:
        theme = session.theme.theme_id
        is_guess = False
        if parent_id := parent_in(session.trace):
            parent = session_text(parent_id)
        elif self.are_steps(theme):
            parent = key_text(session.key or b"").partition(".")[0]
        elif session.phase is Phase.DONE:
            # The result of a run has no call, so only a generated key names its parent.
            key = GENERATED_KEY.fullmatch(session.key or b"")
            parent = key[1].decode() if key else ""
            is_guess = True
        else:
            chunk = session.chunks[0] if session.chunks else b""
            call = call_of(chunk) if b'"parent"' in chunk else None
            parent = call.parent if call else ""

        if number := session_number(parent):
            self._by_parent[number].append(Child(session.session_id, theme, is_guess))


class KeptChildren:
    """Keeps the index of an erasure for its next page, which would otherwise read it all again."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._kept: dict[Hashable, tuple[Children, asyncio.TimerHandle]] = {}

    def take(self, erasure: Hashable) -> Children:
        """Take the kept index, so that no two requests share it, or make an empty index."""
        if erasure not in self._kept:
            return Children(self._gateway)
        children, expiry = self._kept.pop(erasure)
        expiry.cancel()
        return children

    def keep(self, erasure: Hashable, children: Children) -> None:
        if erasure not in self._kept:
            expiry = asyncio.get_running_loop().call_later(_NEXT_PAGE_S, self._kept.pop, erasure)
            self._kept[erasure] = children, expiry

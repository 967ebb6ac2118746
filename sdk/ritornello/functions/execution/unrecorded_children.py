"""Finds the children of a run that its journal does not name.

An interrupted attempt may have started a child without recording that. The next attempt repeats the
start, and gets the child by its key. But a key that the user has chosen is free after the child's
`keep`. Then the history has the child's id, and the parent's link still keeps its result.

A rewind or a restart drops the records of starts, although their children go on.
"""

import asyncio
from collections.abc import Collection, Sequence
from contextlib import nullcontext, suppress
from functools import cached_property

from ritornello.errors import RitornelloError
from ritornello.fields import Fields
from ritornello.functions.backend.access import Access
from ritornello.functions.backend.interface import RunBackend
from ritornello.functions.backend.other_runs import children_to_cancel, list_children
from ritornello.functions.backend.routes import Routes
from ritornello.functions.job_definition import JobDefinition
from ritornello.functions.log import log
from ritornello.models import Cause
from ritornello.runs.records import WAITS_FOR_KEY, decoded
from ritornello.runs.steps import all_started_by
from ritornello.transport.frames import Linked

PAGE = 1_000  # the cluster's limit for the targets of a `link`


async def link_all(run_backend: RunBackend, targets: Sequence[str | Fields]) -> list[Linked]:
    """Link any number of runs. Empty if the cluster refuses links."""
    states: list[Linked] = []
    while page := targets[len(states) : len(states) + PAGE]:
        if not (linked := await run_backend.link(page)):
            break
        states += linked  # large results cut the response short
    return states


def _is_wait(end: Cause) -> bool:
    """Whether an attempt has ended in a wait, with all its starts recorded."""
    return end.cause == "requested" and end.reason != WAITS_FOR_KEY


class UnrecordedChildren:
    """The search of one activation."""

    def __init__(self, run_backend: RunBackend, access: Access) -> None:
        self._run_backend = run_backend
        self._access = access
        self._ended: dict[str, dict[str, str]] = {}  # ids by function and key
        self._caught_up: set[str] = set()  # functions of which this attempt has started a new run
        self._lock = asyncio.Lock() if access.is_async else nullcontext()
        self.known: set[str] = set()  # ids that starts have returned in this activation

    @cached_property
    def _recorded(self) -> set[str]:
        """The children in all records, including rewound ones."""
        _, records = decoded(self._run_backend.view.chunks)
        return {id for record in records for id in all_started_by(record)}

    async def find(self, definition: JobDefinition, keys: Collection[str]) -> dict[str, str]:
        """The ids of the children that an interrupted attempt has started with these keys."""
        history = self._run_backend.view.history
        if not keys or not history or _is_wait(history[-1]):
            return {}

        name = definition.name
        ended = self._ended.setdefault(name, {})
        found: dict[str, str] = {}
        if name not in self._caught_up:
            # Read the keys first, so that a child that loses its key meanwhile is in the history.
            targets = [{"theme": definition.theme, "key": key} for key in keys]
            states = dict(zip(keys, await link_all(self._run_backend, targets), strict=False))
            found = {key: state.id for key, state in states.items() if state.own}
            free = {key for key, state in states.items() if not state.id}
            async with self._lock:  # concurrent starts share one list
                if name not in self._caught_up and not free <= ended.keys():
                    ended |= await self._list_ended(name)
                    if not free <= ended.keys():
                        self._caught_up.add(name)

        ids = {key: ended[key] for key in keys if key in ended and self._is_new(ended[key])}
        linked = await link_all(self._run_backend, [*ids.values()])
        # A child from before a restart has the same parent, but its link is no longer `own`.
        found |= {key: state.id for key, state in zip(ids, linked, strict=False) if state.own}
        return {key: id for key, id in found.items() if self._is_new(id)}

    def _is_new(self, id: str) -> bool:
        return id not in self.known and id not in self._recorded

    async def _list_ended(self, function: str) -> dict[str, str]:
        view = self._run_backend.view
        # A run records all its starts before it waits.
        waits_ms = (end.last_ms for end in view.history if _is_wait(end))
        since_ms = max(waits_ms, default=view.created_ms)
        ids: dict[str, str] = {}
        with suppress(RitornelloError):  # a run must be able to continue without a history
            routes = Routes(self._access.client, log.debug)
            runs = await list_children(routes, view.id, since_ms, function=function, ended="true")
            for run in runs:
                if run.key and self._is_new(run.id):
                    ids.setdefault(run.key, run.id)
        return ids

    async def cancel_forgotten(self) -> None:
        """Cancel the children whose records a rewind or a restart has dropped."""
        run_backend = self._run_backend
        call, records = decoded(run_backend.view.chunks)
        was_rewound = any(record.rewind is not None for record in records)
        if run_backend.is_check or not (was_rewound or call.restarted):
            return

        client = self._access.client
        # The children of a schedule's earlier rounds are spared.
        since_ms = call.due_ms if call.at is not None else None
        ids = await children_to_cancel(
            client, run_backend.view.id, since_ms or run_backend.view.created_ms
        )
        await run_backend.cancel_runs(client, ids)

"""Reads and cancels runs that this worker does not hold."""

from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress

from ritornello.client import Client
from ritornello.core.frames import Linked, Message
from ritornello.errors import (
    LeaseLost,
    RequestError,
    RevisionMismatch,
    RitornelloError,
    SessionNotFound,
    WrongPhase,
)
from ritornello.functions.world.routes import Answer, Routes, parsed, path_of
from ritornello.models import SessionView
from ritornello.runs.lines import utc
from ritornello.runs.records import CANCEL, DESCENDANTS, call_of
from ritornello.runs.repairs import removal, waking

_PAGE = 500
_CHANGED = (LeaseLost, RevisionMismatch, WrongPhase)  # the run has changed since it was read


async def read_all(asked: Sequence[tuple[Client, str]]) -> list[SessionView | None]:
    """Read sessions by their ids, concurrently. None for those that do not exist."""
    answers: list[Future[Message | RitornelloError]] = []
    for client, id in asked:
        answers.append(Future())
        answers[-1].set_running_or_notify_cancel()  # so that it cannot be cancelled
        client.when_ended(id, 0, answers[-1].set_result)
    found: list[SessionView | None] = []
    for (client, _), one in zip(asked, answers, strict=True):
        answer = await client.front.wait(one)
        if isinstance(answer, RitornelloError) and not isinstance(answer, SessionNotFound):
            raise answer
        found.append(answer.session if isinstance(answer, Message) else None)
    return found


def linked_of(id: str, view: SessionView | None) -> Linked:
    if view is None:
        return Linked(id, "removed")
    if view.value is not None:
        return Linked(id, "published", data=view.value)
    if view.phase not in {"done", "parked"}:
        return Linked(id, "open")
    return Linked(id, view.phase, view.updated_ms, data=view.data if view.phase == "done" else b"")


async def remove(client: Client, id: str) -> None:
    """Remove a run, even if a worker has it."""
    while True:
        try:
            return await client.remove(id)
        except WrongPhase as error:
            if error.phase != "active":
                raise
        with suppress(LeaseLost):  # another worker has just taken the run: try again
            epoch = (await client.get(id)).epoch
            return await client.remove(id, epoch=epoch)


async def remove_open(client: Client, id: str) -> bool:
    """Remove a run unless it has returned. Returns whether it was removed."""
    while (view := await client.get(id)).phase != "done":
        with suppress(*_CHANGED):
            await client.ask(removal(view))
            return True
    return False


async def ask_to_cancel(client: Client, id: str) -> None:
    """Ask a run to undo its steps. Raises `WrongPhase` if the run has returned."""
    try:
        await client.send(id, CANCEL)
    except WrongPhase as error:
        error.detail = "the run has returned already, so it cannot undo its steps"
        raise
    # The message wakes only sleeping and waiting runs. Make a failed or postponed run due, too.
    with suppress(RevisionMismatch, SessionNotFound, WrongPhase):  # a worker has taken it
        view = await client.get(id)
        if view.phase in {"parked", "stored"}:
            await client.ask(waking(view))


async def cancel_open(client: Client, ids: Sequence[str], *, asks: bool) -> None:
    for start in range(0, len(ids), _PAGE):
        views = await read_all([(client, one) for one in ids[start : start + _PAGE]])
        found = [one for one in views if one is not None and one.phase != "done"]
        await cancel_these(client, found, asks=asks)


async def cancel_descendants(client: Client, root: SessionView) -> None:
    """Cancel all runs below one. A run's children are listed only after it is cancelled."""
    routes, ids = Routes(client), [root.id]
    for parent in ids:
        children: dict[str, None] = {}
        for ended in ("false", "true"):  # in this order, to find a run that ends meanwhile
            query = {"parent": parent, "ended": ended, "since": utc(root.created_ms)}
            async for one in routes.listed("/v1/runs", "runs", query):
                children[parsed(one, Answer).id] = None
        for id in children:
            with suppress(SessionNotFound, WrongPhase):
                await _cancel_below(routes, id, root.id)
        ids += children


async def _cancel_below(routes: Routes, id: str, root: str) -> None:
    call = call_of(b"".join((await routes.client.get(id)).chunks[:1]))
    if call is None or int(call.outlives or "0", 16) >= int(root, 16):  # ids rise
        return
    try:
        if not (await routes.post(f"{path_of(id)}/cancel", dict))["undoes"]:
            return
    except RequestError as error:
        if error.code != "undo_unknown":
            raise
    await routes.client.send(id, CANCEL, DESCENDANTS)  # its step in progress may start a child


async def cancel_these(client: Client, found: Sequence[SessionView], *, asks: bool) -> int:
    """Cancel runs, or ask them to undo their steps. Returns how many had not ended."""
    count = 0
    if asks:
        for one in found:
            with suppress(SessionNotFound, WrongPhase):
                await ask_to_cancel(client, one.id)
                count += 1
        return count
    changes = [removal(one) for one in found]
    for one, answer in zip(found, await client.ask_all(changes), strict=True):
        with suppress(SessionNotFound):
            if isinstance(answer, _CHANGED):
                count += await remove_open(client, one.id)
            elif isinstance(answer, RitornelloError):
                raise answer
            else:
                count += 1
    return count

"""Finds the secrets that stored data needs. Nothing is opened: each sealed value names its secret.

Journals are searched as bytes, so that a new field of a record cannot be overlooked.
"""

from msgspec import Struct

from ritornello.client import Client
from ritornello.errors import RequestError, SessionNotFound
from ritornello.functions.world.large import LargeValues, hashes_in
from ritornello.functions.world.routes import Routes, parsed, segment
from ritornello.models import SessionView
from ritornello.runs.values import reference_in, secrets_in


class _Values(Struct):
    values: dict[str, bytes]


class _Named(Struct):
    name: str


class _Schedule(Struct):
    removed_by: str | None = None


class _Declaration(Struct):
    sealed: bool = False


class _Version(Struct):
    declaration: _Declaration


class _Function(Struct):
    declarations: list[_Version] = []
    schedule: _Schedule | None = None


async def declared_functions(client: Client) -> list[str]:
    """The names of the functions that the cluster knows. Their themes may have no session."""
    try:
        listed = Routes(client).listed("/v1/functions", "functions", {})
        return [parsed(one, _Named).name async for one in listed]
    except RequestError as error:
        if error.code != "not_found":  # an old server
            raise
        return []


async def is_schedule_aside(client: Client, function: str) -> bool:
    """Whether the cluster keeps a hidden call that may be sealed, to restore the schedule."""
    try:
        found = await Routes(client).get(f"/v1/functions/{segment(function)}", _Function)
    except RequestError as error:
        if error.code not in {"function_not_found", "not_found"}:  # the second from an old server
            raise
        return False
    is_sealed = any(one.declaration.sealed for one in found.declarations)
    return is_sealed and found.schedule is not None and found.schedule.removed_by == "worker"


async def mail_and_values(client: Client, view: SessionView) -> list[bytes]:
    """The messages and published values of a run that are sealed or large."""
    found = [one.data for one in view.messages]
    if view.size_bytes > sum(map(len, view.chunks)):  # otherwise, it has no values
        found += await _values_of(client, view.id)
    return [one for one in found if reference_in(one)]


async def _values_of(client: Client, id: str) -> list[bytes]:
    try:
        answer = await Routes(client).get(f"/v1/sessions/{id}/values", _Values)
    except SessionNotFound:
        return []
    except RequestError as error:
        if error.code == "not_found":
            raise LookupError("the servers cannot list published values: upgrade them") from error
        raise
    return [*answer.values.values()]


async def needed_for(parts: list[bytes], large: LargeValues | None) -> set[str]:
    """The ids of the secrets in these parts, and in the large values that they refer to."""
    found = {id for one in parts for id in secrets_in(one)}
    if large is not None:
        for digest in hashes_in(parts):
            stored = await large.stored(digest)
            if reference_in(stored):
                found |= secrets_in(stored)
    return found

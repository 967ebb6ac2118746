"""Lists, adds and removes members of the cluster."""

from collections.abc import Awaitable
from typing import Literal

from aiohttp import web
from msgspec import Struct

from ritornello_api.http.calls import Call, flag_in
from ritornello_api.schemas.problems import bad_request, refusal
from ritornello_api.settings.kinds import InvalidValueError, read_peer, show
from ritornello_api.settings.table import NODE_ID
from ritornello_cluster import MembersError, MemberStatus
from ritornello_cluster.network.errors import SecurityError


class ListedMember(Struct, kw_only=True):
    """A member, as seen by this node."""

    id: str
    address: str  # empty if only the member's own settings have its address
    role: Literal["voter", "learner"]  # a learner has no vote until it has caught up
    leader: bool
    connected: bool  # whether the answering node is connected to the member
    # Index of the member's last log entry. Only the leader knows it for other members.
    log_index: int | None
    # The member reports the following fields every few seconds. They are null if the answering node
    # has no report.
    version: str | None
    started_ms: int | None
    # `is_ready`, `problem` and `lag` are also null if the member is not connected. But if the
    # cluster's level is too low for a new standby, `problem` says so.
    is_ready: bool | None
    problem: str | None  # why the member refuses requests; empty if it accepts requests
    lag: int | None  # entries of the leader's log that the member has not applied yet
    clock_off_ms: int | None  # how far the member's clock is ahead of the median of all members
    disk_free_bytes: int | None  # free space of the file system with the member's data
    disk_bytes: int | None
    state_bytes: int | None  # the size to which the limit `state_bytes` applies
    standby: bool = False  # a learner that never gets a vote


class MembersAnswer(Struct, kw_only=True):
    """All members, sorted by id."""

    members: list[ListedMember]


class MemberFields(Struct, kw_only=True, forbid_unknown_fields=True):
    """The address at which other members can reach the new one: `host:port` of its `node.bind`."""

    address: str = ""


async def show_all(call: Call) -> web.Response:
    """List the members of the cluster, as seen by this node."""
    # Unlike other reads, this one is stale by default: operators need it most during an outage.
    if "consistency" in call.options("consistency"):
        await call.catch_up_unless_stale()
    return call.answer(_all(call))


async def put(call: Call) -> web.Response:
    """Add a member, or change its address.

    A new member becomes a voter once it has caught up, unless it has `node.standby`.
    """
    call.principal.require_all_themes()
    node_id = call.parameters["id"]
    if not NODE_ID.fits(node_id):
        raise bad_request(f"{show(node_id)} is not a valid node id; write {NODE_ID.description}")

    text = (await call.fields(MemberFields)).address
    try:
        address = read_peer(text)
    except InvalidValueError as error:
        raise bad_request(f"address is {show(text)}; {error}") from error

    await call.catch_up()
    for member in call.front.gateway.members():
        if member.address == str(address) and member.node_id != node_id:
            raise bad_request(
                f"{address} is already the address of {member.node_id}; write another"
            )

    await _change(call.front.gateway.add_member(node_id, address, timeout_ms=call.timeout_ms))
    return call.answer(_answer(_find(call, node_id)))


async def remove(call: Call) -> web.Response:
    """Remove a member.

    The member's process exits, and can rejoin with its data only if the member is added again.
    """
    call.principal.require_all_themes()
    is_forced = flag_in(await call.no_body("force"), "force") or False
    call.fields_given = {"force": is_forced}
    await call.catch_up()
    node_id = _find(call, call.parameters["id"]).node_id
    gateway = call.front.gateway
    await _change(gateway.remove_member(node_id, is_forced=is_forced, timeout_ms=call.timeout_ms))
    return call.answer(_all(call))


async def _change(change: Awaitable[None]) -> None:
    """Wait until a change of the members is done. Raises `Refusal`."""
    try:
        await change
    except (MembersError, SecurityError) as error:
        raise refusal("member_change_refused", str(error)) from error
    except TimeoutError as error:
        detail = "the change was not completed in time; it may still happen"
        raise refusal("timed_out", detail, outcome="unknown") from error


def _all(call: Call) -> MembersAnswer:
    return MembersAnswer(members=[_answer(member) for member in call.front.gateway.members()])


def _find(call: Call, node_id: str) -> MemberStatus:
    members = call.front.gateway.members()
    for member in members:
        if member.node_id == node_id:
            return member
    names = ", ".join(member.node_id for member in members)
    raise refusal("member_not_found", f"{show(node_id)} is not a member; the members are {names}")


def _answer(member: MemberStatus) -> ListedMember:
    status = member.peer_status._asdict()
    # Only other nodes need these fields.
    for name in ("shortage", "notes", "connected", "has_clients", "clocks_ms"):
        del status[name]
    return ListedMember(
        id=member.node_id,
        address=member.address,
        role=member.role,
        leader=member.is_leader,
        connected=member.is_connected,
        log_index=member.log_index,
        clock_off_ms=member.clock_off_ms,
        standby=member.is_standby,
        **status,
    )

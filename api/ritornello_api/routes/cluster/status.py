"""The cluster's status, and the transfer of its leadership."""

import asyncio

from aiohttp import web
from msgspec import Struct

from ritornello_api.http.calls import Call
from ritornello_api.process import release
from ritornello_api.schemas.problems import bad_request
from ritornello_api.warnings.rules import ClusterWarning
from ritornello_cluster.availability import DISK_HANGS


class MemberAnswer(Struct, kw_only=True):
    """A member, as seen by this node."""

    node: str
    is_leader: bool
    is_connected: bool  # whether the answering node is connected to this member


class ClusterAnswer(Struct, kw_only=True):
    """The cluster, as seen by this node."""

    node: str
    version: str  # release of the answering node
    commit: str  # git commit from which the answering node was installed, or `unknown`
    level: int  # level of features that the cluster uses; 1 if it has no list of members
    leader: str | None
    term: int
    is_ready: bool
    problem: str  # why the node refuses requests; empty if it accepts requests
    committed_index: int
    applied_index: int
    checkpoint_index: int
    sessions: int
    state_bytes: int
    state_limit_bytes: int  # above this size, new data is refused
    operators: int
    waiting_operations: int
    waiting_consumers: int
    members: list[MemberAnswer]
    warnings: list[ClusterWarning]  # worst first
    id: str = ""  # the cluster's random id; empty if the answering node does not know it yet


class TransferAnswer(Struct, kw_only=True):
    """Whether leadership was transferred, and the current leader."""

    transferred: bool
    leader: str | None


class TransferFields(Struct, kw_only=True, forbid_unknown_fields=True):
    """The new leader. By default, the leader chooses the member that is most up to date."""

    to: str = ""


async def show(call: Call) -> web.Response:
    """Read the status of the cluster, as seen by this node."""
    call.options()
    front = call.front
    status = front.gateway.status()
    return call.answer(
        ClusterAnswer(
            node=status.node_id,
            version=release.version(),
            commit=await asyncio.to_thread(release.commit),
            level=status.level,
            leader=status.leader,
            term=status.term,
            is_ready=status.is_ready,
            problem=front.gateway.outage,
            committed_index=status.committed_index,
            applied_index=status.applied_index,
            checkpoint_index=status.checkpoint_index,
            sessions=status.sessions,
            state_bytes=front.gateway.state.size_bytes,
            state_limit_bytes=front.gateway.state.limits.state_bytes,
            operators=len(front.consumers.holders),
            waiting_operations=status.waiting_operations,
            waiting_consumers=len(front.waiters),
            members=[
                MemberAnswer(
                    node=member.node_id,
                    is_leader=member.is_leader,
                    is_connected=member.is_connected,
                )
                for member in front.gateway.members()
            ],
            warnings=front.warnings.current(call.principal.may_theme),
            id=front.gateway.cluster_id,
        )
    )


async def transfer(call: Call) -> web.Response:
    """Transfer leadership to a given member, or to the most up-to-date one."""
    call.principal.require_all_themes()
    to = (await call.fields(TransferFields)).to
    status = call.front.gateway.status()
    members = {status.node_id, *status.peers}
    if to and to not in members:
        raise bad_request(
            f"{to[:64]!a} is not a member; the members are {', '.join(sorted(members))}"
        )
    for member in call.front.gateway.members():
        if member.node_id == to and member.peer_status.problem == DISK_HANGS:
            raise bad_request(f"{to} cannot take over: {DISK_HANGS}")  # writes would wait for it

    transferred = await call.front.gateway.transfer(to)
    call.fields_given = {"to": to, "transferred": transferred}
    leader_now = call.front.gateway.status().leader
    return call.answer(TransferAnswer(transferred=transferred, leader=leader_now))

"""Commands for the members of the cluster."""

import contextlib
import time
from collections.abc import Collection

import click

from ritornello.cli import output
from ritornello.cli.global_options import GlobalOptions, confirm, with_client
from ritornello.errors import RitornelloError
from ritornello.models import MemberList, MemberView
from ritornello.sessions.bridge import run
from ritornello.sync import Client
from ritornello.transport.rest import Ask

_POLL_S = 0.5
_CURRENT_LIST = Ask("GET", "/v1/members", {"consistency": "linearizable"})
_CURRENT_LIST_TIMEOUT_S = 5.0

_COLUMNS = ("node", "address", "role", "", "connected", "log index")


@click.group(invoke_without_command=True)
@click.pass_context
def members(ctx: click.Context) -> None:
    """List, add or remove cluster members.

    \b
    Examples:
      ritornello members
      ritornello members add node-4 10.0.0.4:7600
      ritornello members remove node-4
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_members)


@members.command("list")
@with_client
def list_members(client: Client, *, is_json: bool) -> None:
    """List the members, as seen by the responding node.

    \b
    Example:
      ritornello --json members list
    """
    output.listing(_COLUMNS, _row, client.members(), is_json=is_json)


@members.command()
@click.argument("node_id", metavar="ID")
@click.argument("address")
@click.option(
    "--wait/--no-wait",
    "waits",
    default=True,
    help="Wait until the node is running, has caught up and is a voter, or is a standby.",
)
@click.pass_obj
def add(global_options: GlobalOptions, *, node_id: str, address: str, waits: bool) -> None:
    """Add a node, or change its peer ADDRESS.

    ADDRESS is the node's `node.bind`, not its HTTP address. Start the node with an empty data
    directory, or with the data that it had in this cluster.

    \b
    Example:
      ritornello members add node-4 10.0.0.4:7600
    """
    with contextlib.ExitStack() as opened:
        client = opened.enter_context(global_options.client())
        member = client.add_member(node_id, address)
        if waits and not _is_added(member):
            nodes = [opened.enter_context(node) for node in global_options.clients()]
            try:
                member = _wait(nodes, member)
            except KeyboardInterrupt:
                output.note(
                    f"{node_id} is still being added, and gets its vote when it has caught up. "
                    f"To cancel that: ritornello members remove {node_id}"
                )
                raise

        if _is_refused(member):
            client.remove_member(node_id)
            raise click.ClickException(f"{node_id} was not added. {member.problem}")
        if member.standby:
            _advise_peers(_members([client]))
    output.listing(_COLUMNS, _row, [member], is_json=global_options.is_json)


def _advise_peers(all_members: list[MemberView]) -> None:
    if not all_members:  # no node answers
        return
    peers = ",".join(f"{member.id}={member.address}" for member in all_members)
    output.note(
        "List the standby in the node.peers of each voter, so that they begin no empty cluster if "
        "all lose their disks. With the Helm chart, set standby.members.\n"
        f"  --node-peers {output.plain(peers)}"
    )


def _wait(nodes: list[Client], member: MemberView) -> MemberView:
    """Wait until a member is added or refused, and print its progress."""
    last_progress = ""
    while not _is_added(member):
        all_members = _members(nodes)
        updated = next((other for other in all_members if other.id == member.id), None)
        if updated is not None:
            member = updated
        elif all_members and _is_removed(nodes, member.id):
            raise click.ClickException(f"{member.id} was removed before it got its vote")
        if _is_refused(member):
            break

        progress = _progress(member, all_members)
        if progress != last_progress:
            output.note(f"{member.id}: {progress}")
            last_progress = progress
        if not _is_added(member):
            time.sleep(_POLL_S)
    return member


def _is_added(member: MemberView) -> bool:
    if member.standby:
        return member.problem == ""  # the standby has caught up, and accepts requests
    return member.role == "voter"


def _is_refused(member: MemberView) -> bool:
    """Whether a new member cannot join. Only then does a disconnected member have a `problem`."""
    return member.role == "learner" and not member.connected and bool(member.problem)


def _members(nodes: list[Client]) -> list[MemberView]:
    """The members, from the leader if it answers, because only the leader knows their progress."""
    answers: list[list[MemberView]] = []
    for node in nodes:
        with contextlib.suppress(RitornelloError):
            answers.append(node.members())
    return min(
        answers, key=lambda answer: sum(member.log_index is None for member in answer), default=[]
    )


def _is_removed(nodes: list[Client], node_id: str) -> bool:
    """Whether a member is missing from a linearizable list. An ordinary list may be outdated.

    Returns False if no node gives such a list, because there is no leader.
    """
    for node in nodes:
        with contextlib.suppress(RitornelloError):
            response = node._core.rest(_CURRENT_LIST, MemberList, _CURRENT_LIST_TIMEOUT_S)
            current = run(node._bridge.wait(response))
            return all(member.id != node_id for member in current.members)
    return False


def _progress(member: MemberView, all_members: Collection[MemberView]) -> str:
    if _is_added(member):
        return "is a standby" if member.standby else "has its vote"
    if not all_members:
        return "no node answers"
    if all(other.id != member.id for other in all_members):
        return "not listed: the node that answers is behind, or somebody has removed the member"
    if not member.connected:
        return (
            "not connected yet: start it with an empty data directory, and list all members in its "
            "node.peers. If it is running, its log says why it is not connected"
        )
    leader_index = next((other.log_index for other in all_members if other.leader), None)
    if not leader_index or member.log_index is None:
        return "catching up"
    return f"catching up, {100 * member.log_index // leader_index} %"


@members.command()
@click.argument("node_id", metavar="ID")
@click.option(
    "--force",
    is_flag=True,
    help="Remove the member even if too few others are reachable for a quorum. The cluster then "
    "rejects writes until more members return. If the other members are permanently lost, "
    "you must restore the cluster, and may lose data.",
)
@click.option("--yes", "is_sure", is_flag=True, help="Do not ask for confirmation.")
@with_client
def remove(client: Client, *, node_id: str, force: bool, is_sure: bool, is_json: bool) -> None:
    """Remove a node. The node's server stops, and can rejoin if you add it again.

    On a terminal, the command asks for confirmation.

    \b
    Example:
      ritornello members remove node-4
    """
    confirm(f"Remove {node_id}? Its server stops.", is_sure=is_sure)
    client.remove_member(node_id, force=force)
    if is_json:
        output.say_json({"member": node_id, "done": "removed"})
    else:
        output.say(f"{node_id}\tremoved")


def _row(member: MemberView) -> tuple[object, ...]:
    connected = "connected" if member.connected else "NOT CONNECTED"
    role = "standby" if member.standby else member.role
    return (
        member.id,
        member.address,
        role,
        "leader" if member.leader else "",
        connected,
        member.log_index,
    )

"""The output and the exit status of `ritornello status`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from threading import Event

import pytest

from ritornello.sync import App, Client
from tests.api.servers import Running, Server, in_a_thread, three_nodes
from tests.sdk.cli.commands import LONG_S, Shell
from tests.support.waiting import until

pytestmark = pytest.mark.live


@asynccontextmanager
async def one_of_three(directory: Path) -> AsyncIterator[Running]:
    """A node whose peers are not running."""
    server = Server(three_nodes(directory)[0])
    await server.start()
    task = asyncio.ensure_future(server.run())
    await until(lambda: "waits" in server.gateway.outage)
    found = Running(server, task, "http")
    try:
        yield found
    finally:
        await found.leave()


def test_a_cluster_without_a_leader_is_an_error(shell: Shell, tmp_path: Path) -> None:
    assert shell("status").status == 0

    with in_a_thread(one_of_three(tmp_path)) as node:
        result = shell("status", url=node.url)
        as_json = shell("--json", "status", url=node.url)

    assert (result.status, "no node leads" in result.out) == (5, True)
    assert (
        "a new cluster waits for all its nodes: node-2, node-3 cannot be reached" in result.errors
    )
    assert "members add" in result.errors
    assert (as_json.status, as_json.json["leader"]) == (5, None)


def test_the_worker_of_a_handler_is_named(shell: Shell, client: Client, theme: int) -> None:
    app = App(shell.url)
    may_end = Event()

    @app.handler(theme)
    def hold(session):
        may_end.wait(LONG_S)
        session.remove()

    created = client.new(theme, after=0)
    with app.working():
        asyncio.run(until(lambda: client.get(created.id).worker))
        name = client.get(created.id).worker
        shown = shell.good("sessions", "show", created.id)
        drawn = shell.at_terminal("status")
        piped = shell.good("status")
        may_end.set()

    assert shown.errors == f"held by the worker {name}\n"
    assert [name, str(theme)] in [line.split()[:2] for line in drawn.out.splitlines()]
    assert name not in shown.out + piped.out  # scripts read these
    assert drawn.out.startswith("Connected to ")
    assert " answers; " in piped.out.splitlines()[0]


def test_an_empty_node_shows_no_voters(shell: Shell, tmp_path: Path) -> None:
    with in_a_thread(one_of_three(tmp_path)) as node:
        shown = shell("members", url=node.url).out

    assert (shown.count("voter"), shown.count("learner")) == (0, 3)

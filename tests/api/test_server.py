"""A whole server: how it stops, and with which exit status."""

import asyncio
import contextlib
import resource
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientConnectionError, ClientSession, WSServerHandshakeError

import ritornello_api.server
from ritornello_api.dev import LocalCluster, LocalNode
from ritornello_api.process.statuses import ExitStatus
from ritornello_api.server import Server
from ritornello_cluster import Node
from tests.api.processes import processes
from tests.api.servers import Running, cluster_of_three, one_node, running, server
from tests.api.websocket.clients import connect
from tests.support.waiting import until

pytestmark = pytest.mark.live


THEME = 7


async def get(node: Any, path: str) -> tuple[int, Any]:
    async with ClientSession() as client, client.get(f"{node.url}{path}") as answer:
        return answer.status, await answer.json()


async def session_of(node: Any, session_id: str) -> Any:
    status, found = await get(node, f"/v1/sessions/{session_id}")
    assert status == 200
    return found


async def no_longer_active(node: Any, session_id: str) -> Any:
    async with asyncio.timeout(60):
        while (found := await session_of(node, session_id))["phase"] == "active":  # noqa: ASYNC110 - in another process
            await asyncio.sleep(0.05)
    return found


def catches(pid: int, number: signal.Signals) -> bool:
    """Whether a process has a handler for a signal."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    (caught,) = (line for line in status.splitlines() if line.startswith("SigCgt:"))
    return bool(int(caught.split()[1], 16) >> (number - 1) & 1)


async def leader_and_others(cluster: LocalCluster) -> tuple[LocalNode, LocalNode, LocalNode]:
    nodes = dict(cluster.nodes)
    _, found = await get(nodes["node-1"], "/v1/cluster")
    return nodes.pop(found["leader"]), *nodes.values()


# Stopped by a signal


async def test_after_sigterm_consumers_resume_elsewhere_and_other_sessions_are_stored(
    tmp_path: Path,
) -> None:
    async with processes(tmp_path, 3) as (cluster, *_):
        leaving, *others = await leader_and_others(cluster)
        async with connect(leaving) as ws, connect(leaving) as staying:
            moved = {"id": (await ws.ask("new", theme=THEME, text="a"))["id"], "epoch": 1}
            stays = {"id": (await staying.ask("new", theme=THEME, text="b"))["id"], "epoch": 1}
            polling = staying.request("acquire", themes=[9], wait=50)
            await staying.send(polling)
            leaving.send(signal.SIGTERM)
            draining = await ws.push("draining")
            assert draining["within_ms"] == 500
            assert (await staying.answer(polling["seq"]))["sessions"] == []
            # The node serves held sessions, hands out no others, and accepts no new consumers.
            assert (await ws.ask("append", **moved, text="c"))["revision"] == 2
            assert (await ws.error("new", theme=THEME))["code"] == "draining"
            assert (await get(leaving, "/readyz"))[0] == 503
            with pytest.raises(WSServerHandshakeError):
                async with connect(leaving):
                    pass
            async with connect(others[0]) as elsewhere:
                (resumed,) = (await elsewhere.ask("resume", sessions=[moved]))["sessions"]
                assert resumed == {**moved, "revision": 2, "lease_ms": resumed["lease_ms"]}
                await ws.socket.close()
                closed = await staying.closed()
                assert closed.code == 1001
                assert await leaving.ended() == ExitStatus.STOPPED
                assert (await elsewhere.ask("append", **moved, text="d"))["revision"] == 3
                found = await session_of(others[1], stays["id"])
                assert (found["phase"], found["attempts"]) == ("ready", 0)
                assert found["history"][0]["cause"] == "shutdown"
        assert (await get(others[0], "/v1/cluster"))[1]["leader"] in {one.name for one in others}


async def test_pending_requests_are_answered_before_it_stops(tmp_path: Path) -> None:
    stop_timeout = ("--node-stop-timeout-ms", "1000")
    async with processes(tmp_path, 3, *stop_timeout) as (cluster, leaving, *others):
        async with ClientSession(leaving.url) as client:
            async with client.post(f"/v1/themes/{THEME}/sessions?hold=true", data=b"a") as answer:
                path = f"/v1/sessions/{(await answer.json())['id']}/append"
            for one in others:
                cluster.pause(one.name)

            async def append() -> Any:
                headers = {"Ritornello-Epoch": "1"}
                async with client.post(path, data=b"b", headers=headers) as answer:
                    return await answer.json()

            appending = asyncio.ensure_future(append())
            await asyncio.sleep(0.2)  # until the request is in flight; no majority can commit it
            leaving.send(signal.SIGTERM)
            found = await appending
            assert (found["code"], found["outcome"]) == ("stopping", "unknown")
        assert await leaving.ended() == ExitStatus.STOPPED


async def test_while_draining_it_serves_requests_and_is_not_ready(tmp_path: Path) -> None:
    drain = ("--http-drain-ms", "1500")
    async with processes(tmp_path, 1, *drain) as (_, node), ClientSession() as client:
        assert (await get(node, "/v1/cluster"))[0] == 200
        begin_s = time.monotonic()
        served = drains = 0
        node.send(signal.SIGTERM)
        with contextlib.suppress(ClientConnectionError):
            while True:
                async with client.get(f"{node.url}/v1/cluster") as answer:
                    served += answer.status == 200
                async with client.get(f"{node.url}/readyz") as answer:
                    drains += answer.status == 503
        assert await node.ended() == ExitStatus.STOPPED
        assert time.monotonic() - begin_s >= 1.5
        assert min(served, drains) > 10


async def test_without_clients_it_does_not_wait_for_the_drain(tmp_path: Path) -> None:
    async with processes(tmp_path, 1, "--http-drain-ms", "60000") as (_, node):
        await get(node, "/v1/cluster")
        node.send(signal.SIGTERM)
        assert await node.ended() == ExitStatus.STOPPED


async def test_it_answers_for_a_minimum_time_unless_a_second_signal_comes(
    tmp_path: Path,
) -> None:
    flags = ("--http-drain-ms", "0", "--http-leave-min-ms", "60000")
    async with processes(tmp_path, 1, *flags) as (_, node):
        node.send(signal.SIGTERM)
        begin_s = time.monotonic()
        while time.monotonic() < begin_s + 0.7:  # signals that are closer together count as one
            status, found = await get(node, "/readyz")
            await asyncio.sleep(0.1)
        assert (status, list(found["checks"])) == (503, ["draining"])
        node.send(signal.SIGTERM)
        assert await node.ended() == ExitStatus.STOPPED


async def test_the_last_node_of_a_stopping_cluster_does_not_wait_for_held_sessions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limit for this wait is set to 600 s, so the test would time out if the node waited."""
    monkeypatch.setattr(ritornello_api.server, "_RELEASE_TIMEOUT_S", 600)
    async with cluster_of_three(tmp_path) as nodes:
        last, *others = nodes
        async with connect(last) as ws:
            await ws.ask("new", theme=THEME)
            await asyncio.gather(*(one.leave() for one in others))
            leaving = asyncio.ensure_future(last.leave())
            assert (await ws.closed()).code == 1001
        assert await leaving == ExitStatus.STOPPED


async def test_sigterm_during_the_start_stops_it_cleanly(tmp_path: Path) -> None:
    async with processes(tmp_path, 1) as (cluster, node):
        node.send(signal.SIGTERM)
        assert await node.ended() == ExitStatus.STOPPED
        # Stop the node as soon as it handles SIGTERM, and as soon as its event loop handles SIGHUP.
        for caught in (signal.SIGTERM, signal.SIGHUP):
            await cluster.restart(node.name)
            async with asyncio.timeout(60):
                while not catches(node.process.pid, caught):  # noqa: ASYNC110 - in another process
                    await asyncio.sleep(0.001)
            node.send(signal.SIGTERM)
            assert await node.ended() == ExitStatus.STOPPED


async def test_a_loading_node_reports_its_progress_and_can_be_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = one_node(tmp_path)
    async with running([settings]) as (node,), ClientSession() as client:
        for _ in range(20):
            await client.post(f"{node.url}/v1/themes/{THEME}/sessions?hold=true", data=b"x")
    gate = threading.Event()

    def wait_half_way(node: Node) -> None:
        if (node.loaded_percent or 0) >= 50:
            gate.wait()
            go_on(node)

    go_on = Node._check_given_up  # noqa: SLF001
    monkeypatch.setattr(Node, "_check_given_up", wait_half_way)
    monkeypatch.setattr("ritornello_cluster.storage.state_reading.PIECE_ITEMS", 1)
    loading = Server(settings)
    starting = asyncio.ensure_future(loading.start())
    try:
        await until(lambda: (loading.gateway.loaded_percent or 0) >= 50 and loading.addresses)
        percent = loading.gateway.loaded_percent
        found = Running(loading, starting, "http")
        status, ready = await get(found, "/readyz")
        assert (status, ready["checks"]) == (503, {"state": f"loading, {percent} %"})
        assert (await get(found, "/livez"))[0] == 200
        async with ClientSession() as client, client.get(f"{found.url}/metrics") as answer:
            assert "ritornello_ready 0.0" in await answer.text()
        status, problem = await get(found, "/v1/cluster")
        assert (status, problem["code"]) == (503, "loading")
        assert (problem["outcome"], problem["retryable"]) == ("not_applied", True)
        loading.leave(ExitStatus.STOPPED, "stopped by a test")
    finally:
        gate.set()
    await starting
    assert await loading.run() == ExitStatus.STOPPED


async def test_the_leader_transfers_leadership_before_it_stops(nodes: list[Running]) -> None:
    leading = next(one for one in nodes if one.front.gateway.leader == one.node_id)
    assert await leading.leave() == ExitStatus.STOPPED
    others = {one.node_id for one in nodes if one is not leading}
    assert leading.front.gateway.leader in others


async def test_a_second_signal_stops_it_at_once(tmp_path: Path) -> None:
    async with processes(tmp_path, 1, "--http-drain-ms", "60000") as (cluster, node):
        async with connect(node) as ws:
            created = await ws.ask("new", theme=THEME)
            node.send(signal.SIGTERM)
            await ws.push("draining")
            await asyncio.sleep(0.6)
            node.send(signal.SIGINT)
            assert (await ws.closed()).code == 1001
        assert await node.ended() == ExitStatus.STOPPED
        await cluster.restart(node.name)
        await cluster.wait_until_ready()
        found = await session_of(node, created["id"])
        assert (found["phase"], found["epoch"]) == ("active", created["epoch"])


async def test_two_signals_at_once_count_as_one(tmp_path: Path) -> None:
    async with processes(tmp_path, 1, "--http-drain-ms", "1500") as (_, node):
        async with connect(node) as ws:
            await ws.ask("new", theme=THEME)
            begun_s = time.monotonic()
            node.send(signal.SIGTERM)
            await ws.push("draining")
            node.send(signal.SIGTERM)
            assert (await ws.closed()).code == 1001
        assert time.monotonic() - begun_s > 1.4
        assert await node.ended() == ExitStatus.STOPPED


async def test_acknowledged_data_survives_a_restart(tmp_path: Path) -> None:
    settings = one_node(tmp_path)
    async with running([settings]) as (node,), connect(node) as ws:
        created = await ws.ask("new", theme=THEME, text="x", repeat_after=3600)
    async with running([settings]) as (node,):
        assert (await session_of(node, created["id"]))["chunks"] == ["eA=="]


# Fatal errors


async def test_a_failed_journal_has_its_own_exit_status(tmp_path: Path) -> None:
    async with processes(tmp_path, 1) as (cluster, node):
        async with connect(node) as ws:
            created = await ws.ask("new", theme=THEME)
            # From here on, every write to a file fails.
            resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (0, 0))
            await ws.send(ws.request("append", id=created["id"], epoch=1, text="lost"))
            closed = await ws.closed()
            assert closed.code == 1001
            assert await node.ended() == ExitStatus.NODE_FAILED
        await cluster.restart(node.name)
        await cluster.wait_until_ready()
        found = await no_longer_active(node, created["id"])
        assert (found["phase"], found["chunks"]) == ("stored", [])


async def test_a_journal_that_fails_while_it_stops_has_the_same_exit_status(tmp_path: Path) -> None:
    async with processes(tmp_path, 1) as (_, node):
        async with connect(node) as ws:
            await ws.ask("new", theme=THEME)
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (0, 0))
        node.send(signal.SIGTERM)
        assert await node.ended() == ExitStatus.NODE_FAILED


async def test_a_node_that_commits_nothing_exits(tmp_path: Path) -> None:
    """The node's peers are paused, and it still believes that it is the leader."""
    patient = (
        *("--consensus-quorum-timeout-ms", "60000"),
        *("--node-timeout-ms", "300"),
        *("--node-stop-timeout-ms", "1000"),
        *("--operation-error-budget-ms", "1000"),
        *("--operation-error-budget-failures", "3"),
    )
    async with processes(tmp_path, 3, *patient) as (cluster, *_):
        leading, *others = await leader_and_others(cluster)
        async with connect(leading) as ws:
            created = await ws.ask("new", theme=THEME)
            for one in others:
                cluster.pause(one.name)
            held = {"id": created["id"], "epoch": 1}
            while (error := await ws.error_or_closed("append", **held, text="x")) is not None:
                assert error["code"] in {"timed_out", "stopping"}
            assert await leading.ended() == ExitStatus.BUDGET_SPENT


async def test_an_address_in_use_has_its_own_exit_status(tmp_path: Path) -> None:
    async with server(tmp_path) as first:
        words = ("--http-bind", first.host)
        async with LocalCluster(
            tmp_path / "second", nodes=1, http_port=0, arguments=words
        ) as second:
            assert await second.nodes["node-1"].ended() == ExitStatus.LISTEN


# Killed


async def test_consumers_of_a_killed_node_resume_elsewhere(tmp_path: Path) -> None:
    async with processes(tmp_path, 3) as (cluster, *_):
        dying, *others = await leader_and_others(cluster)
        async with connect(dying) as ws, connect(dying) as idle:
            held = [
                {"id": (await ws.ask("new", theme=THEME, text="a"))["id"], "epoch": 1}
                for _ in range(10)
            ]
            lost = await idle.ask("new", theme=THEME)
            await cluster.kill(dying.name)
            await ws.closed()
        async with connect(others[0]) as ws:
            resumed = (await ws.ask("resume", sessions=held))["sessions"]
            assert [(one["id"], one["revision"]) for one in resumed] == [
                (one["id"], 1) for one in held
            ]
            answers = await ws.ask_all(*(ws.request("append", **one, text="b") for one in held))
            assert [one["revision"] for one in answers] == [2] * 10
            # The restarted node stores the sessions of its old consumers, except the resumed ones.
            await cluster.restart(dying.name)
            await cluster.wait_until_ready()
            found = await no_longer_active(others[1], lost["id"])
            assert found["history"][0]["reason"] == "its node started again"
            assert (await ws.ask("heartbeat"))["held"] == 10
            removed = await ws.ask_all(*(ws.request("remove", **one) for one in held))
            assert [one["revision"] for one in removed] == [2] * 10

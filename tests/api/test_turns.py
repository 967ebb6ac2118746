"""The work of one turn of the event loop does not grow with connections or waiting requests.

The clock of the turns counts requests, so that the tests do not depend on the machine.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from ritornello_api.node.turns import TURN_S, Turns
from ritornello_api.sessions import listing
from ritornello_api.websocket.send_queue import SendQueue
from ritornello_state import operations as op
from tests.api.servers import Running, server, use_clock
from tests.api.websocket.clients import Client, connect, do
from tests.support.waiting import until

PER_TURN = 50  # requests in `TURN_S`
# A turn may use up the time of an earlier one, before it gets its own.
TURN_MAX = 2 * (PER_TURN + 1)

live = pytest.mark.live


@asynccontextmanager
async def bounded(count: Callable[[], int], bound: int = TURN_MAX) -> AsyncIterator[None]:
    """Fail if `count` grows by more than `bound` in one turn of the loop."""
    growths: list[int] = []

    async def measure() -> None:
        while True:
            before = count()
            try:
                await asyncio.sleep(0)
            finally:
                growths.append(count() - before)

    measuring = asyncio.create_task(measure())
    await asyncio.sleep(0)
    try:
        yield
    finally:
        measuring.cancel()
        await asyncio.wait([measuring])
    assert 0 < max(growths) <= bound


def count_requests(node: Running) -> Callable[[], int]:
    """Count the node's requests over WebSockets, and use that as its clock."""

    def count() -> int:
        return sum(node.front.websockets.requests.values())

    use_clock(node, lambda: count() * TURN_S / PER_TURN)
    return count


async def create(ws: Client, count: int) -> None:
    requests = [ws.request("new", theme=7, repeat_after=0) for _ in range(count)]
    assert all("id" in answer for answer in await ws.ask_all(*requests))


@live
@pytest.mark.quick
@pytest.mark.parametrize("connection_count", [3, 30])
async def test_websockets_share_one_bound(tmp_path: Path, connection_count: int) -> None:
    async with server(tmp_path) as node, AsyncExitStack() as stack:
        count = count_requests(node)
        clients = [await stack.enter_async_context(connect(node)) for _ in range(connection_count)]
        async with bounded(count):
            await asyncio.gather(*(create(ws, 100) for ws in clients))


@live
@pytest.mark.parametrize("path", ["/livez", "/v1/sessions/1?consistency=stale", "/unknown"])
@pytest.mark.parametrize("connection_count", [3, 30])
async def test_pipelined_requests_share_one_bound(
    tmp_path: Path, connection_count: int, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with server(tmp_path) as node, AsyncExitStack() as stack:
        answered: list[object] = []
        monkeypatch.setattr(type(node.front.metrics.http), "observe", lambda *_: answered.append(1))
        use_clock(node, lambda: len(answered) * TURN_S / PER_TURN)
        streams = [
            await asyncio.open_connection("127.0.0.1", node.port) for _ in range(connection_count)
        ]
        for _, writer in streams:
            stack.callback(writer.transport.abort)

        # The last request of a connection is a single probe, which does not wait.
        probe_count = connection_count if path == "/livez" else 0
        async with bounded(answered.__len__, TURN_MAX + probe_count):
            for _, writer in streams:
                writer.write(f"GET {path} HTTP/1.1\r\nHost: {node.host}\r\n\r\n".encode() * 100)
            await until(lambda: len(answered) == 100 * connection_count)


@live
@pytest.mark.parametrize("list_count", [4, 40])
async def test_long_lists_share_one_bound(node, caller, monkeypatch, list_count):
    await asyncio.gather(*(do(node, op.New(7)) for _ in range(4 * listing.TURN_IDS)))
    checked = []
    monkeypatch.setattr(listing.Query, "matches", lambda *_: checked.append(1))

    use_clock(node, lambda: len(checked) * TURN_S / listing.TURN_IDS)
    async with bounded(lambda: len(checked), 4 * listing.TURN_IDS):
        await asyncio.gather(*(caller.get("/v1/themes/7/sessions") for _ in range(list_count)))


@live
async def test_a_flood_does_not_starve_a_small_client(tmp_path: Path) -> None:
    async with server(tmp_path) as node:
        count = count_requests(node)
        async with connect(node) as flooding, connect(node) as small:
            flood = [flooding.request("name", themes=[]) for _ in range(4000)]
            await flooding.send(flood)
            await small.send(small.request("name", themes=[]))
            await small.read()
            assert count() < len(flood) / 4


@live
async def test_the_operations_of_transactions_count_as_in_flight(tmp_path: Path) -> None:
    async with server(tmp_path) as node, connect(node) as ws:
        operations = [{"op": "new", "theme": 7, "repeat_after": 0}] * 128
        requests = [ws.request("txn", operations=operations) for _ in range(50)]
        use_clock(node, lambda: 0.0)
        queue = node.server.gateway._queue  # noqa: SLF001
        async with bounded(lambda: queue.depth, ws.hello["requests_in_flight"] // 128):
            assert all("results" in answer for answer in await ws.ask_all(*requests))


@live
@pytest.mark.parametrize("waiter_count", [200, 2000])
async def test_waiters_for_one_end_are_answered_over_several_turns(
    tmp_path: Path, waiter_count: int
) -> None:
    async with server(tmp_path) as node, connect(node) as ws:
        await do(node, op.New(7, b"key"))
        requests = [ws.request("get", theme=7, key="key", wait=60) for _ in range(waiter_count)]
        await ws.send(requests)
        await until(lambda: len(node.front.endings) == waiter_count)

        def count() -> int:
            return waiter_count - len(node.front.endings)

        use_clock(node, lambda: count() * TURN_S / PER_TURN)
        async with bounded(count):
            await do(node, op.Park((7, b"key"), 1))
            answers = [await ws.answer(request["seq"]) for request in requests]
        assert {answer["session"]["phase"] for answer in answers} == {"parked"}


@live
@pytest.mark.parametrize("keep_ms", [0, 3_600_000])
async def test_a_waiter_that_is_answered_late_gets_the_end_that_it_waited_for(tmp_path, keep_ms):
    async with server(tmp_path) as node, connect(node) as ws:
        await do(node, op.New(7, b"key"))
        requests = [ws.request("get", theme=7, key="key", wait=60) for _ in range(2000)]
        await ws.send(requests)
        await until(lambda: len(node.front.endings) == len(requests))

        use_clock(node, lambda: (len(requests) - len(node.front.endings)) * TURN_S)
        await do(node, op.Finish((7, b"key"), 1, b"result", keep_ms))
        await do(node, op.New(7, b"key", on_conflict=op.OnConflict.BRING_FORWARD))
        answers = [await ws.answer(request["seq"]) for request in requests]

    first, *others = [{**answer, "seq": 0} for answer in answers]
    assert ("session" in first) == bool(keep_ms)
    assert all(answer == first for answer in others)


@live
async def test_a_closing_connection_sends_its_answers_in_a_spent_turn(tmp_path, monkeypatch):
    async with server(tmp_path) as node, connect(node) as ws:
        await do(node, op.New(7, data=bytes(20_000), repeat_after_ms=0))
        (connection,) = node.front.connections
        answer_session = SendQueue.answer_session

        def answer_and_close(queue, answer):
            answer_session(queue, answer)
            with monkeypatch.context() as patch:
                patch.setattr(node.front.gateway.turns, "is_spent", lambda: True)
                connection.shut_down()
            queue.drop()  # as if the close frame came before any later flush

        monkeypatch.setattr(SendQueue, "answer_session", answer_and_close)
        (answer,) = await ws.ask_all(ws.request("acquire", themes=[7]))
        assert len(answer["sessions"]) == 1


@live
async def test_waiting_acquires_are_sent_page_by_page(tmp_path: Path) -> None:
    async with server(tmp_path) as node, connect(node) as ws:
        await do(node, op.Pause(7))
        await create(ws, 2000)
        requests = [ws.request("acquire", themes=[7], wait=60) for _ in range(2000)]
        await ws.send(requests)
        await until(lambda: len(node.front.waiters) == len(requests))
        async with bounded(lambda: node.front.waiters.acquires, 1024):
            await do(node, op.Resume(7))
            answers = [await ws.answer(request["seq"]) for request in requests]
        assert len({answer["sessions"][0]["id"] for answer in answers}) == len(requests)


async def test_time_in_which_the_process_does_not_run_is_not_spent() -> None:
    turns = Turns()
    turns.clock = itertools.count(1).__next__
    turns.cpu_clock = itertools.count(0, TURN_S * 0.3).__next__
    assert [turns.is_spent() for _ in range(5)] == [False, False, False, False, True]


async def test_tasks_take_turns_even_if_some_are_cancelled() -> None:
    done: list[int] = []
    turns = Turns()
    turns.clock = lambda: 1 + len(done) * TURN_S * 2  # each step takes more than a turn
    turns.cpu_clock = turns.clock

    async def work(number: int) -> None:
        for _ in range(3):
            await turns.wait()
            done.append(number)

    tasks = [asyncio.create_task(work(number)) for number in range(600)]
    await asyncio.sleep(0)
    for task in tasks[3:-2]:
        task.cancel()
    await asyncio.wait(tasks)
    assert done == [0, *[0, 1, 2, 598, 599] * 2, 1, 2, 598, 599]

"""A client cannot tell merged ends from single ones."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from ritornello_api.schemas import requests
from ritornello_api.websocket import connection
from ritornello_api.websocket.frames import FRAME_REQUESTS_MAX
from ritornello_cluster.double_queue import ENVELOPE_BYTES
from ritornello_cluster.failures import TimedOut
from ritornello_state import Applied, Phase, encode
from ritornello_state import operations as op
from ritornello_state.limits import LIMIT_RANGES, MERGED_RESULTS_BYTES, REMOVED_MAX
from tests.api.servers import HTTP, Running, server
from tests.api.websocket.clients import Client, connect
from tests.support.profiles import IS_LONG, SEED
from tests.support.waiting import until

pytestmark = pytest.mark.live

THEME = 7


class Recorder:
    """The events of a node, and how many operations it has saved by merging."""

    def __init__(self, node: Running) -> None:
        self.events: list[Any] = []
        self.merged_count = 0
        node.front.gateway.watchers.append(self)

    def on_applied(self, applied: Applied) -> None:
        self.events += applied.raw_events
        self.merged_count += applied.merged_count

    def on_installed(self) -> None:
        pass


async def hold(ws: Client, count: int) -> list[dict[str, Any]]:
    created = await ws.ask_all(*(ws.request("new", theme=THEME) for _ in range(count)))
    return [{"id": answer["id"], "epoch": answer["epoch"]} for answer in created]


def end_of(random: Random, ws: Client, session: dict[str, Any], **more: Any) -> dict[str, Any]:
    if random.random() < 0.5:
        return ws.request("remove", **session, **more)
    text = f"{random.random()}" * random.choice((0, 1, 1, 1, 500))
    keep = random.choice((0, 3600, 7200.5, "3h", "3h", "soon"))
    return ws.request("finish", **session, text=text, keep=keep, **more)


def random_frame(random: Random, ws: Client, held: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Ends of most sessions, with other requests for the same sessions between them."""
    frame = []
    for position, session in enumerate(held):
        frame.append(end_of(random, ws, session, heard=random.choice((None, 0, 0, 1))))
        other = random.choice(held[max(position - 3, 0) : position + 3])
        unusual = [
            end_of(random, ws, other),
            ws.request("finish", **other, seen=0),
            ws.request("finish", **other, handled=0),
            ws.request("remove", **other, if_revision=9),
            ws.request("remove", **other, theme=THEME),
            ws.request("remove", id=other["id"], epoch=other["epoch"] + 1),
            ws.request("append", **other, text="more", heard=0),
            ws.request("send", id=other["id"], name="late"),
            ws.request("txn", operations=[{"op": "append", **other, "text": "a"}]),
        ]
        if random.random() < 0.3:
            frame.append(random.choice(unusual))
    return frame


async def observe(directory: Path, seed: int) -> tuple[list[Any], int]:
    """All that a client and an operator see of random frames, and the number of merged ends."""
    random = Random(seed)
    seen: list[Any] = []
    async with server(directory) as node, connect(node) as ws:
        recorder = Recorder(node)
        for _ in range(15):
            held = await hold(ws, 25)
            await ws.ask_all(
                *(ws.request("send", id=one["id"], name="a") for one in random.sample(held, 3)),
                *(ws.request("append", **one, if_revision=9) for one in random.sample(held, 2)),
            )

            # Some sessions are lost in the same batch, so their merged ends fail.
            lose_before_next_operation(node, random.sample(held, 4))
            seen += await ws.ask_all(*random_frame(random, ws, held))
            await ws.ask("heartbeat")  # All pushes precede its response.
            seen.append(sorted(node.front.consumers.holders))
            seen += [kept_of(node, one) for one in held]

        seen += [sorted(map(str, ws.pushes)), recorder.events]
        seen += [
            node.front.websockets.requests[kind] for kind in (requests.Remove, requests.Finish)
        ]
    return seen, recorder.merged_count


def kept_of(node: Running, held: dict[str, Any]) -> tuple[bytes, int] | None:
    """A session's result, and the hours for which it is kept."""
    state = node.front.gateway.state
    session = state.session(int(held["id"], 16))
    if session is None or session.phase is not Phase.DONE:
        return None
    return session.data, round((session.due_ms - state.now_ms) / 3_600_000)


def lose_before_next_operation(node: Running, sessions: list[dict[str, Any]]) -> None:
    gateway = node.front.gateway
    submit = gateway.submit

    def store_and_submit(*arguments: Any, **named: Any) -> Any:
        gateway.submit = submit
        for session in sessions:
            store = op.Store(int(session["id"], 16), session["epoch"], 3_600_000)
            submit(encode(store), lambda _: None)
        return submit(*arguments, **named)

    gateway.submit = store_and_submit


@pytest.mark.parametrize("seed", range(SEED, SEED + (40 if IS_LONG else 3)))
async def test_merged_ends_behave_like_single_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    merged, merged_count = await observe(tmp_path / "merged", seed)
    monkeypatch.setattr(connection, "_SHORT_FRAME_REQUESTS", FRAME_REQUESTS_MAX)
    single, single_count = await observe(tmp_path / "single", seed)

    assert merged == single
    assert merged_count > 50
    assert single_count == 0
    codes = Counter(one["error"]["code"] for one in merged if type(one) is dict and "error" in one)
    assert {"lease_lost", "skipped", "session_not_found"} <= codes.keys()


@pytest.mark.parametrize("verdict", ["remove", "finish"])
async def test_metrics_count_each_end(node: Running, ws: Client, verdict: str) -> None:
    held = await hold(ws, 100)
    before = node.front.gateway.metrics()
    recorder = Recorder(node)
    await ws.ask_all(*(ws.request(verdict, **session) for session in held))
    after = node.front.gateway.metrics()
    assert recorder.merged_count == 99
    assert after.operations - before.operations >= 100
    assert after.answered - before.answered >= 100


def test_the_largest_merged_operation_fits_into_the_smallest_batch() -> None:
    largest = (2**63,) * REMOVED_MAX
    result = bytes(MERGED_RESULTS_BYTES // REMOVED_MAX + 1), 2**63
    encoded = encode(op.RemoveMany(largest, largest, (result,) * REMOVED_MAX))
    assert len(encoded) + ENVELOPE_BYTES <= LIMIT_RANGES["batch_bytes"].minimum


async def test_each_removal_has_an_unknown_outcome_and_a_late_result(
    node: Running, ws: Client
) -> None:
    held = await hold(ws, 3)
    gateway = node.front.gateway
    submit = gateway.submit

    def time_out(encoded: bytes, callback: Any, **named: Any) -> None:
        gateway.submit = submit
        callback(TimedOut(was_sent=True, waited_ms=10))
        submit(encoded, named["late"])

    gateway.submit = time_out  # type: ignore[assignment]
    answers = await ws.ask_all(*(ws.request("remove", **session) for session in held))
    assert [answer["error"]["outcome"] for answer in answers] == ["unknown"] * 3
    await until(lambda: not node.front.consumers.holders)
    await ws.ask("heartbeat")
    assert not ws.pushes


async def test_merging_respects_the_limit_of_requests_in_flight(tmp_path: Path) -> None:
    http = replace(HTTP, websocket_requests_in_flight=10)
    async with server(tmp_path, http=http) as node, connect(node) as ws:
        held = await hold(ws, 10)
        held += await hold(ws, 10)
        recorder = Recorder(node)
        await ws.ask_all(*(ws.request("remove", **session) for session in held))
        assert 9 <= recorder.merged_count <= 18

"""Each way to stop a theme is a true warning within 20 minutes, and healthy loads get none."""

import asyncio
import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from socket import gethostname
from typing import Any

import pytest

import ritornello
from ritornello.common.clock import WAS_SUSPENDED
from ritornello.runs.records import ISOLATED, KEPT_APART, NEEDS_DATABASE
from ritornello.sessions.session_base import TOLD_TO_STOP
from ritornello_api.process.clock import wall_ms
from ritornello_api.warnings import rules, stalls, warning_list
from ritornello_api.warnings.stalls import Stalls
from ritornello_state.policy import POLICY_RANGES
from tests.api.http.client import Client, client
from tests.api.in_memory import Node, in_memory
from tests.api.servers import running, three_nodes
from tests.api.telemetry.scrapes import parsed
from tests.api.warnings.listing import eventually, listed
from tests.sdk.celery.conftest import broker_url, make_app  # noqa: F401 - a fixture
from tests.sdk.celery.receiving import receive
from tests.support.waiting import until

pytestmark = pytest.mark.live

Held = dict[str, Any]


@dataclass
class Shop:
    """A server whose clock stands still, and a worker that uses HTTP."""

    node: Node
    http: Client
    restart_minutes: int = 0  # how often the node forgets what it has seen
    minute: int = 0

    async def policy(self, **settings: object) -> None:
        assert (await self.http.patch("/v1/themes/mail/policy", json=settings)).status == 200

    async def add(self, count: int = 1, query: str = "group=ada", after_s: int = 0) -> None:
        for _ in range(count):
            await self.http.new("mail", b"data", f"?repeat_after={after_s}&{query}")

    async def take(self, count: int = 3, themes: str = "mail", name: str = "w1") -> list[Held]:
        headers = {"Ritornello-Consumer": name} if name else {}
        path = f"/v1/acquire?themes={themes}&count={count}"
        answer = await self.http.post(path, headers=headers)
        return list(answer.json["sessions"]) if answer.body else []

    async def tell(self, held: Held, operation: str, body: bytes = b"", **fields: object) -> int:
        path = f"/v1/sessions/{held['id']}/{operation}"
        return (
            await self.http.post(path, body or None, json=fields or None, epoch=held["epoch"])
        ).status

    async def work(self, operation: str = "finish?keep=600", **fields: object) -> None:
        for held in await self.take():
            assert await self.tell(held, operation, **fields) == 200

    async def run(self, minutes: int, each: Callable[[], Awaitable[object]] | None = None) -> None:
        """Let time pass, with heartbeats. Calls `each` once a minute."""
        for _ in range(minutes):
            if each is not None:
                await each()
            await self.check()
            await self.http.post("/v1/consumers/w1/heartbeat")
            await self.node.advance(60)
            self.minute += 1
            if self.restart_minutes and self.minute % self.restart_minutes == 0:
                Stalls.__init__(self.node.front.activity.stalls, self.node.front.gateway)

    async def check(self) -> None:
        """Do what a node does every few seconds."""
        await self.node.front.warnings._read_themes()  # noqa: SLF001 - no waiting for real time

    async def warning(self, code: str = "theme_stalled") -> dict[str, Any]:
        """The warning about `mail` with this code; empty if there is none."""
        await self.check()
        found = (await self.http.get("/v1/cluster")).json["warnings"]
        return next((one for one in found if (one["code"], one["theme"]) == (code, "mail")), {})

    async def stays_healthy(
        self, minutes: int, each: Callable[[], Awaitable[object]] | None = None
    ) -> None:
        for _ in range(minutes):
            await self.run(1, each)
            assert await self.warning() == {}, f"after {self.minute} minutes"


@pytest.fixture
async def shop(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr(warning_list, "_THEMES_SHARE", float("inf"))
    monkeypatch.setattr(warning_list, "_POLL_S", 3600.0)
    async with in_memory() as node, client(node) as http:
        await until(lambda: node.front.activity.is_counting)
        await asyncio.sleep(0)
        started = Shop(node, http)
        await started.policy(lease_ms=90_000)
        yield started


# The generator. Each way to stop returns the words that a true warning may have.

SETTINGS: dict[str, dict[str, object]] = {
    "default": {"in_order": 0},
    "repeat_ms": {"repeat_ms": 3_600_000},
    "backoff": {"backoff": "fixed"},
    "repeat_cap_ms": {"repeat_cap_ms": 1000},
    "jitter_permille": {"jitter_permille": 1000},
    "lease_ms": {"lease_ms": 3_600_000},
    "progress_ms": {"progress_ms": 120_000},
    "max_attempts": {"max_attempts": 100},
    "max_active": {"max_active": 1},
    "max_sessions": {"max_sessions": 30},
    "max_active_per_group": {"max_active_per_group": 1},
    "max_starts_per_minute": {"max_starts_per_minute": 1},
    "max_starts_per_minute_per_group": {"max_starts_per_minute_per_group": 1},
    "in_order": {"in_order": 1},
    "history": {"history": "full"},
    "take_turns": {"take_turns": 1},
    "keep_parked_ms": {"keep_parked_ms": 3_600_000},
}


async def no_worker(shop: Shop) -> str:
    await shop.run(16)
    assert await shop.warning("no_workers")
    return "6 sessions due, and no worker is processing any"


async def worker_gone(shop: Shop) -> str:
    await shop.work("store", cause="shutdown", reason=TOLD_TO_STOP)
    await shop.run(17)
    return "no worker is processing any"


async def full_worker(shop: Shop) -> str:
    await shop.http.patch("/v1/themes/import/policy", json={"lease_ms": 90_000})
    await shop.http.stored("import")
    await shop.take(themes="import")
    worker = {"name": "web-1", "slots": 1, "active": 1, "themes": ["import", "mail"]}
    await shop.run(16, lambda: shop.http.put("/v1/workers/a", json=worker))
    return "all its workers are full"


async def hung_handler(shop: Shop) -> str:
    if (await shop.http.get("/v1/themes/mail")).json["policy"]["progress_ms"]:
        await shop.run(19, shop.take)
        return "has failed"
    first, *_ = await shop.take()
    await shop.run(16)
    assert (await shop.warning())["session"] == first["id"]
    return "makes no progress at the consumer w1"


async def failures(shop: Shop) -> str:
    await shop.run(16, lambda: shop.work("store", cause="failed", reason="KeyError"))
    return "in a row, last with: KeyError"


async def crash_loop(shop: Shop) -> str:
    await shop.policy(lease_ms=30_000)
    for _ in range(4):
        await shop.take(name="dies")
        await shop.run(4)
    return "has failed"


async def interruptions(shop: Shop) -> str:
    for _ in range(8):
        held = await shop.take()
        await shop.run(1)
        for one in held:
            await shop.tell(one, "store", cause="shutdown", reason=TOLD_TO_STOP)
        await shop.run(1)
    await shop.run(1)
    return "was interrupted"


async def hand_backs(shop: Shop) -> str:
    fields = {"cause": "shutdown", "reason": NEEDS_DATABASE, "repeat_after": 5}
    await shop.run(16, lambda: shop.work("store", **fields))
    return "was handed back"


async def parked_head(shop: Shop) -> str:
    await shop.policy(in_order=1)
    await shop.run(16, lambda: shop.work("park"))
    return "which other work waits for, is parked"


async def full_cluster(shop: Shop) -> str:
    async def append_too_much() -> None:
        for held in await shop.take():
            assert await shop.tell(held, "append", b"x" * 900_000) != 200
            await shop.tell(held, "store", cause="failed", reason="LimitExceeded")

    for _ in range(3):
        await shop.http.new("other", b"x" * 900_000, "?repeat_after=86400")
    assert (await shop.http.patch("/v1/cluster/limits", json={"state_bytes": 2**20})).status == 200
    await shop.run(16, append_too_much)
    return "last with: LimitExceeded"


async def overflow(shop: Shop) -> str:
    async def finish_with_large_results() -> None:
        for held in await shop.take(1):
            assert await shop.tell(held, "finish?keep=86400", b"x" * 900_000) == 200

    assert (await shop.http.patch("/v1/cluster/limits", json={"state_bytes": 2**20})).status == 200
    await shop.run(19, finish_with_large_results)
    assert await shop.warning("theme_overflows")
    assert not await shop.warning("no_workers")
    return "its results overfill the cluster"


STOPS = (
    *(no_worker, worker_gone, full_worker, hung_handler, failures, crash_loop),
    *(interruptions, hand_backs, parked_head, full_cluster, overflow),
)
IN_CI = ("default", "in_order", "max_starts_per_minute")  # all settings take over a minute


def crossed(loads: Iterable[Callable[..., object]]) -> Iterator[object]:
    for setting, load in itertools.product(SETTINGS, loads):
        marks = [] if setting in IN_CI else [pytest.mark.long]
        yield pytest.param(setting, load, marks=marks)


def test_the_generator_has_each_setting() -> None:
    assert set(SETTINGS) == {"default", *POLICY_RANGES}


@pytest.mark.parametrize(("setting", "stop"), list(crossed(STOPS)))
async def test_each_way_to_stop_is_a_true_warning(
    shop: Shop, setting: str, stop: Callable[[Shop], Awaitable[str]]
) -> None:
    await shop.policy(**SETTINGS[setting])
    await shop.add(6)
    cause = await stop(shop)
    assert shop.minute <= 20
    assert cause in (await shop.warning()).get("text", "")

    metrics = parsed((await shop.http.get("/metrics")).body.decode())
    assert metrics.value("theme_stalled_seconds", theme="mail") >= 900
    assert not any(one.theme for one in shop.node.front.warnings.current(lambda _: False))


@pytest.mark.quick
async def test_a_hung_handler_that_blocks_its_group_gets_a_warning(shop: Shop) -> None:
    await test_each_way_to_stop_is_a_true_warning(shop, "in_order", hung_handler)


@pytest.mark.parametrize("stop", [no_worker, hung_handler, failures, interruptions, parked_head])
async def test_a_node_that_keeps_restarting_still_warns(
    shop: Shop, stop: Callable[[Shop], Awaitable[str]]
) -> None:
    shop.restart_minutes = 7
    await shop.add(6)
    cause = await stop(shop)
    assert cause in (await shop.warning()).get("text", "")


# Healthy loads


async def long_handlers(shop: Shop, operation: str = "touch", name: str = "w1") -> None:
    await shop.add(6)
    await shop.work("store", cause="shutdown", reason=TOLD_TO_STOP)  # a deployment
    await shop.run(1)
    held = await shop.take(name=name)

    async def report() -> None:
        for one in held:
            assert await shop.tell(one, operation, b"part" * (operation == "append")) == 200

    await shop.stays_healthy(20, report)


async def appending_handlers(shop: Shop) -> None:
    await long_handlers(shop, "append")


async def nameless_clients(shop: Shop) -> None:
    await long_handlers(shop, name="")


async def idle_conversations(shop: Shop) -> None:
    await shop.add(2, query="")
    await shop.stays_healthy(20, lambda: shop.work("store?handled=0"))


async def polling(shop: Shop) -> None:
    await shop.add(2)
    await shop.stays_healthy(20, lambda: shop.work("store"))


async def reached_rate_limit(shop: Shop) -> None:
    await shop.policy(max_starts_per_minute=1)
    await shop.add(15)
    await shop.add(15, query="")  # a session that waits for its group's limit is not late
    await shop.stays_healthy(20, shop.work)
    await shop.work()
    assert await shop.warning("no_workers") == {}
    assert "allows 1 starts" in (await shop.warning("theme_late"))["help"]


async def paused_theme(shop: Shop) -> None:
    await shop.add(3)
    await shop.work("store", cause="failed")
    await shop.http.post("/v1/themes/mail/pause")
    await shop.stays_healthy(20)


async def work_for_tomorrow(shop: Shop) -> None:
    await shop.add(3, after_s=86_400)
    await shop.stays_healthy(20)


HEALTHY = (
    *(long_handlers, appending_handlers, nameless_clients, idle_conversations, polling),
    *(reached_rate_limit, paused_theme, work_for_tomorrow),
)


@pytest.mark.parametrize(("setting", "load"), list(crossed(HEALTHY)))
async def test_healthy_loads_are_not_stalled(
    shop: Shop, setting: str, load: Callable[[Shop], Awaitable[None]]
) -> None:
    await shop.policy(**SETTINGS[setting])
    await load(shop)


async def test_a_single_failure_may_wait_for_its_retry(shop: Shop) -> None:
    await shop.add()
    await shop.work("store", cause="failed", repeat_after=3600)
    await shop.stays_healthy(20)


async def test_a_first_retry_does_not_inherit_its_delay(shop: Shop) -> None:
    await shop.add()
    await shop.work("store", cause="failed", repeat_after=3600)
    await shop.stays_healthy(61)
    assert await shop.take()
    await shop.stays_healthy(10)


async def test_a_first_retry_does_not_inherit_its_wait_in_a_busy_group(shop: Shop) -> None:
    await shop.policy(max_active_per_group=1)
    await shop.add(22)
    (held,) = await shop.take()
    await shop.tell(held, "store", cause="failed")
    await shop.stays_healthy(1)
    await shop.add(5)
    for _ in range(24):
        (held,) = await shop.take()
        await shop.stays_healthy(1)
        await shop.tell(held, "finish?keep=0")


async def test_a_rate_limit_does_not_hide_that_each_first_attempt_fails(shop: Shop) -> None:
    await shop.policy(max_starts_per_minute=1)
    await shop.add(60, query="")
    await shop.run(17, lambda: shop.work("store", cause="failed", reason="KeyError"))
    assert "last with: KeyError" in (await shop.warning())["text"]


@pytest.mark.parametrize("sessions", [1, 3])
@pytest.mark.parametrize(("minutes", "cause"), [(10, "failed"), (16, "shutdown")])
async def test_a_retry_inherits_the_time_for_which_its_attempt_hung(
    shop: Shop, sessions: int, minutes: int, cause: str
) -> None:
    await shop.add(sessions, query="")
    hanging = await shop.take()
    await shop.run(minutes)
    for held in hanging:
        await shop.tell(held, "store", cause=cause, repeat_after=0)
    assert await shop.take()
    await shop.run(17 - minutes)
    assert "has stalled for 17 min" in (await shop.warning())["text"]


async def test_new_work_beside_a_waiting_retry_is_not_stalled(shop: Shop) -> None:
    await shop.add(query="")
    await shop.work("store", cause="failed", repeat_after=3600)
    await shop.stays_healthy(30)
    await shop.add(query="")
    assert await shop.take()
    await shop.stays_healthy(5)


async def test_many_deployments_are_no_stall_for_a_handler_that_makes_progress(shop: Shop) -> None:
    await shop.add()
    for _ in range(12):
        (held,) = await shop.take()
        await shop.stays_healthy(2, partial(shop.tell, held, "append", b"part"))
        await shop.tell(held, "store", cause="shutdown", reason=TOLD_TO_STOP)

    for _ in range(10):  # its earlier progress does not excuse these
        await shop.work("store", cause="shutdown", reason=TOLD_TO_STOP)
    await shop.run(1)
    assert "was interrupted" in (await shop.warning())["text"]


async def test_a_hand_back_does_not_hide_the_last_error(shop: Shop) -> None:
    await shop.add()
    await shop.run(16, lambda: shop.work("store", cause="failed", reason="OOM", repeat_after=0))
    await shop.work("store", cause="shutdown", reason=ISOLATED)
    assert (await shop.warning())["text"].endswith("last with: OOM")


async def test_a_pause_does_not_count_after_its_end(shop: Shop) -> None:
    await shop.add(3)
    for _ in range(2):
        await shop.work("store", cause="shutdown", reason=TOLD_TO_STOP)
    await shop.http.post("/v1/themes/mail/pause")
    await shop.stays_healthy(30)
    await shop.http.post("/v1/themes/mail/resume")
    assert await shop.take()
    await shop.stays_healthy(10)
    await shop.run(10)
    assert await shop.warning()


async def test_progress_between_two_deployments_counts_for_a_group(shop: Shop) -> None:
    await shop.policy(in_order=1)
    await shop.add(2)
    for _ in range(4):
        (held,) = await shop.take()
        await shop.stays_healthy(10, partial(shop.tell, held, "touch"))
        await shop.tell(held, "store", cause="shutdown", reason=TOLD_TO_STOP)


async def test_an_unparked_session_starts_anew(shop: Shop) -> None:
    await shop.policy(max_attempts=1)
    await shop.add()
    (held,) = await shop.take()
    await shop.tell(held, "store", cause="failed")
    await shop.stays_healthy(20)
    await shop.http.post(f"/v1/sessions/{held['id']}/unpark")
    await shop.take()
    await shop.stays_healthy(10)


# Further ways to stop


async def test_all_slots_hang_without_a_backlog_while_results_expire(shop: Shop) -> None:
    for keep_s in range(60, 1200, 60):
        await shop.add()
        await shop.work(f"finish?keep={keep_s}")
    await shop.run(1)
    await shop.add()
    (held,) = await shop.take()
    await shop.stays_healthy(14)
    await shop.run(1)
    assert (await shop.warning())["text"] == (
        f"Work of mail has stalled for 15 min: session {held['id']} makes no progress at the "
        "consumer w1"
    )
    await shop.tell(held, "finish?keep=0")
    assert await shop.warning() == {}


@pytest.mark.parametrize(("waiting", "minutes"), [("group", 15), ("message", 15), ("nobody", 60)])
async def test_one_session_hangs_among_healthy_ones(shop: Shop, waiting: str, minutes: int) -> None:
    async def serve_others() -> None:
        await shop.add(query="group=bob")
        await shop.work()

    await shop.policy(in_order=1)
    await shop.add(2 if waiting == "group" else 1)
    (hung,) = await shop.take()
    await shop.run(1)
    if waiting == "message":
        sent = await shop.http.post(f"/v1/sessions/{hung['id']}/send?name=hello", b"Hello")
        assert sent.status < 300
    await shop.stays_healthy(minutes - 2, serve_others)
    await shop.run(1, serve_others)
    warning = await shop.warning()
    assert warning["session"] == hung["id"]
    assert ("which other work waits for" in warning["text"]) == (waiting != "nobody")


async def test_a_client_without_a_name_dies_with_a_long_lease(shop: Shop) -> None:
    await shop.policy(lease_ms=3_600_000, max_active=1)
    await shop.add(2)
    await shop.take(name="")
    await shop.run(15)
    assert "at an HTTP client without a consumer name" in (await shop.warning())["text"]


async def test_new_deliveries_do_not_hide_that_each_handler_hangs(shop: Shop) -> None:
    async def begin_another() -> None:
        await shop.add()
        await shop.take()

    await shop.run(17, begin_another)
    assert "makes no progress" in (await shop.warning())["text"]


async def test_changing_errors_do_not_hide_the_first_failure(shop: Shop) -> None:
    async def fail_twice() -> None:
        for number in range(2):
            reason = f"error {shop.minute}.{number}"
            await shop.work("store", cause="failed", reason=reason, repeat_after=0)

    await shop.add()
    await shop.run(16, fail_twice)
    assert "for 16 min" in (await shop.warning())["text"]


@pytest.mark.parametrize(
    ("reason", "has_begun"),
    [
        (TOLD_TO_STOP, True),
        (WAS_SUSPENDED, True),
        ("handed back unstarted: its worker stops", False),
        (ISOLATED, False),
        (KEPT_APART, False),
        ("it continues later", False),
        ("", False),
    ],
)
async def test_ten_interruptions_of_a_started_handler(
    shop: Shop, reason: str, *, has_begun: bool
) -> None:
    await shop.policy(max_attempts=3)
    await shop.add()
    await shop.stays_healthy(9, lambda: shop.work("store", cause="shutdown", reason=reason))
    await shop.run(1, lambda: shop.work("store", cause="shutdown", reason=reason))
    assert ("interrupted 10 times" in (await shop.warning()).get("text", "")) == has_begun

    await shop.work("store", repeat_after=0)  # as the warning advises
    assert await shop.warning() == {}


async def later(shop: Shop, after_s: int) -> None:
    await shop.work("store", cause="shutdown", reason="it continues later", repeat_after=after_s)


async def test_a_theme_that_only_backs_off_has_stalled(shop: Shop) -> None:
    await shop.add(2)
    await shop.stays_healthy(14, lambda: later(shop, 30))
    await shop.run(2, lambda: later(shop, 30))
    warning = await shop.warning()
    assert "was postponed by its handler 16 times" in warning["text"]
    assert "`Later`" in warning["help"]


@pytest.mark.parametrize("in_order", [0, 1])
@pytest.mark.parametrize("restart_minutes", [0, 3])
async def test_a_long_later_is_no_stall(shop: Shop, in_order: int, restart_minutes: int) -> None:
    shop.restart_minutes = restart_minutes
    await shop.policy(in_order=in_order)
    await shop.add(2)
    await shop.work("store", cause="failed", repeat_after=0)
    await shop.stays_healthy(41, lambda: later(shop, 20 * 60))
    await shop.stays_healthy(22, lambda: later(shop, 30))  # they are due in the last minutes


async def test_reconnecting_is_no_progress(shop: Shop) -> None:
    await shop.policy(lease_ms=3_600_000)
    await shop.add()
    (held,) = await shop.take()

    async def move() -> None:
        headers = {"Ritornello-Consumer": f"connection-{shop.minute}"}
        path = f"/v1/sessions/{held['id']}/touch"
        assert (await shop.http.post(path, headers=headers, epoch=held["epoch"])).status == 200

    shop.restart_minutes = 7
    await shop.run(20, move)
    assert "makes no progress" in (await shop.warning())["text"]


async def test_the_log_names_the_session_but_not_its_error(shop: Shop) -> None:
    await shop.add()
    await shop.run(16, lambda: shop.work("store", cause="failed", reason="anna", repeat_after=0))
    (found,) = [one for one in shop.node.front.warnings.current() if one.code == "theme_stalled"]
    assert rules.text_for_log(found).endswith(f"{found.session} has failed 16 times in a row")


async def test_each_node_warns_also_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(warning_list, "_POLL_S", 0.05)
    monkeypatch.setattr(stalls, "_CHECK_MS", 0)
    monkeypatch.setattr(stalls, "_WARM_UP_MS", 0)
    settings = three_nodes(tmp_path)
    expected = [("theme_stalled", "7")]
    async with running(settings) as nodes, client(nodes[0]) as first, client(nodes[2]) as third:
        await until(lambda: all(node.front.activity.is_counting for node in nodes))
        path = f"/v1/sessions/{await first.stored()}"
        for _ in range(10):
            epoch = (await first.post(f"{path}/acquire")).json["epoch"]
            fields = {"cause": "shutdown", "reason": TOLD_TO_STOP}
            await first.post(f"{path}/store", json=fields, epoch=epoch)
        await eventually(lambda: listed(third, "theme_stalled"), expected)

        await nodes[2].leave()
        async with running(settings[2:]) as (restarted,), client(restarted) as caller:
            await eventually(lambda: listed(caller, "theme_stalled"), expected)

        # A node without a majority cannot know whether the others continue.
        await nodes[1].leave()
        await eventually(lambda: listed(first, "theme_stalled"), [])


# The advice for work that is long by design, with real workers


async def follow_advice(shop: Shop, theme: str, holder: str) -> None:
    """Expect a warning about silent work, and end it with the command in its help."""

    async def stalled() -> list[dict[str, Any]]:
        await shop.check()
        found = (await shop.http.get("/v1/cluster")).json["warnings"]
        return [one for one in found if one["code"] == "theme_stalled"]

    await shop.run(17)
    (warning,) = await stalled()
    assert f"makes no progress at the {holder}" in warning["text"]
    assert f"`ritornello themes policy {theme} progress_ms=2h`" in warning["help"]
    await shop.http.patch(f"/v1/themes/{theme}/policy", json={"progress_ms": 7_200_000})
    await shop.run(60)
    assert await stalled() == []
    assert (await shop.http.get(f"/v1/sessions/{warning['session']}")).json["history"] == []


async def expect_name_of_worker(shop: Shop) -> None:
    """The test clock outruns a worker's renewals, so look before its record expires."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stalls, "STALLED_MS", 60_000)
        await shop.run(1)
        assert (await shop.warning())["text"].endswith(f"worker {gethostname()}:{os.getpid()}")


async def test_celery_can_silence_the_warning(shop: Shop, make_app: Any) -> None:  # noqa: F811
    app = make_app(broker_url(shop.node.url))
    await asyncio.to_thread(app.send_task, "export")
    connection = app.connection()
    await asyncio.to_thread(receive, connection, 1)
    try:
        await follow_advice(shop, "celery.celery", "connection memory/")
    finally:
        await asyncio.to_thread(connection.close)


async def test_an_http_consumer_can_silence_the_warning(shop: Shop) -> None:
    await shop.add(5)
    await shop.take()
    await follow_advice(shop, "mail", "consumer w1")


@pytest.mark.parametrize("kind", ["handler", "worker", "function"])
async def test_a_python_worker_can_silence_the_warning(shop: Shop, kind: str) -> None:
    has_begun = asyncio.Event()
    may_end = asyncio.Event()

    async def export() -> None:
        has_begun.set()
        await may_end.wait()

    async def handle(_session: ritornello.Session) -> ritornello.Remove:
        await export()
        return ritornello.Remove()

    async def mail() -> None:
        await app.step(export)

    app = ritornello.App(shop.node.url)
    async with ritornello.Client(shop.node.url) as connected:
        worker: Any
        if kind == "function":
            await app.function(name="mail")(mail).start()
        else:
            await shop.add()
        if kind == "worker":
            worker = ritornello.Worker(connected)
            worker.handler("mail")(handle)
        else:
            if kind == "handler":
                app.handler("mail")(handle)
            worker = app.worker()

        working = asyncio.ensure_future(worker.run())
        try:
            await until(has_begun.is_set)
            if kind != "worker":
                await expect_name_of_worker(shop)
            await follow_advice(shop, "mail", "")
        finally:
            may_end.set()
            worker.stop()
            await working


# Other warnings


async def test_an_unreached_rate_limit_is_not_blamed(shop: Shop) -> None:
    await shop.policy(max_starts_per_minute=600)
    await shop.add(20)
    await shop.work()
    await shop.run(2)
    assert await shop.warning("no_workers")
    await shop.take(1)
    await shop.run(5)
    assert (await shop.warning("theme_late"))["help"] == "Start more workers."


@pytest.mark.parametrize(("failed", "done", "warns"), [(49, 0, 0), (54, 6, 1), (54, 7, 0)])
async def test_nearly_all_attempts_fail(shop: Shop, failed: int, done: int, warns: int) -> None:
    await shop.add(failed + done)
    last, *others = await shop.take(failed + done)
    for number, held in enumerate(others):
        await shop.tell(held, "finish?keep=0" if number < done else "store?cause=failed")
    activity = shop.node.front.activity
    await activity.end_step(wall_ms())
    assert await shop.warning("sessions_failing") == {}  # a single worker may have died

    await shop.tell(last, "store?cause=failed")
    await activity.end_step(wall_ms() + 1)
    expected = f"Nearly all attempts of mail fail, {failed} in the last minute"
    assert (await shop.warning("sessions_failing")).get("text", "") == expected * warns
    assert shop.node.front.warnings.current(lambda _: False) == []

    for step in range(6):
        await activity.end_step(wall_ms() + 2 + step)
    assert await shop.warning("sessions_failing") == {}

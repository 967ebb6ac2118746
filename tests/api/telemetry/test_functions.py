"""What the metrics, the activity and the warnings say about functions."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
import pytest

import ritornello
from ritornello_api.telemetry import activity, functions
from ritornello_api.warnings import warning_list
from ritornello_runs.failures import LOSS
from ritornello_runs.records import NEEDS_OTHER_CODE, NEEDS_SECRET, in_a_row
from tests.api.http.client import Client, client
from tests.api.in_memory import Node, in_memory
from tests.api.servers import Running, running, three_nodes
from tests.api.telemetry.scrapes import parsed
from tests.api.telemetry.steps import no_automatic_steps  # noqa: F401 - a fixture
from tests.api.telemetry.work import declare, start
from tests.api.warnings.listing import eventually
from tests.support.waiting import until

pytestmark = pytest.mark.live


@pytest.fixture
async def memory(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(warning_list, "_POLL_S", 0.02)
    monkeypatch.setattr(warning_list, "_THEMES_SHARE", 1)
    async with in_memory() as found:
        yield found


@pytest.fixture
async def http(memory: Node) -> AsyncIterator[Client]:
    async with client(memory) as found:
        yield found


async def attempt(http: Client, run: str, verdict: str) -> None:
    epoch = (await http.post(f"{run}/acquire")).json["epoch"]
    assert (await http.post(f"{run}/{verdict}", epoch=epoch)).status == 200


async def counts(*nodes: Client, function: str = "ship") -> dict[str, float]:
    """The sums over nodes, without buckets and zeros, such as `{"runs returned": 1}`."""
    found: dict[str, float] = Counter()
    for one in nodes:
        for (name, labels), value in parsed(
            (await one.get("/metrics")).body.decode()
        ).samples.items():
            given = dict(labels)
            if value and given.get("function") == function and "le" not in given:
                short = name.removeprefix("ritornello_function_").removesuffix("_total")
                found[f"{short} {given.get('outcome', '')}".strip()] += value
    return dict(found)


async def test_waiting_and_working_are_counted_apart(memory: Node, http: Client) -> None:
    await declare(http, "ship")
    run = await start(http)
    for verdict in ("store?cause=failed&repeat_after=5", "store?repeat_after=5", "finish"):
        await memory.advance(7)
        epoch = (await http.post(f"{run}/acquire")).json["epoch"]
        await memory.advance(3)
        await http.post(f"{run}/{verdict}", epoch=epoch)
    assert await counts(http) == pytest.approx(
        {
            "attempts failed": 1,
            "attempts suspended": 1,
            "attempts returned": 1,
            "runs returned": 1,
            "queue_seconds_count": 3,
            "queue_seconds_sum": 7 + 2 + 2,
            "attempt_seconds_count": 3,
            "attempt_seconds_sum": 9,
            "run_seconds_count": 1,
            "run_seconds_sum": 30,
        },
        abs=0.1,
    )


async def test_each_way_to_end_has_its_outcome(memory: Node, http: Client) -> None:
    await declare(http, "ship")
    assert (await http.patch("/v1/themes/ship/policy", json={"history": "off"})).status == 200
    parked, lost, rounds = [await start(http) for _ in range(3)]
    await attempt(http, parked, "park")
    await http.delete(parked)
    for number, outcome in enumerate(("failed", "restarted")):
        epoch = (await http.post(f"{rounds}/acquire")).json["epoch"]
        call = {"function": "ship", "anew": str(number), "last": {"outcome": outcome}}
        for _ in range(2):  # the second is a rewind, which ends no round
            await http.post(f"{rounds}/replace", msgspec.json.encode(call), epoch=epoch)
        await http.post(f"{rounds}/store?repeat_after=0", epoch=epoch)
    await http.post(f"{lost}/acquire")
    await memory.advance(60, heartbeats=False)
    found = {name: count for name, count in (await counts(http)).items() if " " in name}
    assert found == dict.fromkeys(
        [f"attempts {one}" for one in ("parked", "lost", "failed", "suspended")]
        + [f"runs {one}" for one in ("cancelled", "failed", "restarted")],
        1,
    )


async def test_a_run_that_is_given_back_counts_no_attempt(http: Client) -> None:
    await declare(http, "ship")
    run = await start(http)
    for verdict in ("store?cause=shutdown", "finish"):
        await attempt(http, run, verdict)
    found = {name: count for name, count in (await counts(http)).items() if "attempt" in name}
    found.pop("attempt_seconds_sum", None)
    assert found == {"attempts returned": 1, "attempt_seconds_count": 1}


@pytest.mark.parametrize(
    ("stored", "failures"),
    [
        pytest.param(2, 3, id="the last attempt parks its run"),
        pytest.param(3, 3, id="the next worker parks it"),
        pytest.param(2, 2, id="that worker allows fewer attempts than are declared"),
    ],
)
async def test_each_parked_run_is_counted(http: Client, stored: int, failures: int) -> None:
    await declare(http, "ship")
    run = await start(http)
    for cause in ["failed"] * stored + ["shutdown"]:
        await attempt(http, run, f"store?cause={cause}&repeat_after=0")
    await attempt(http, run, f"park?reason={quote(in_a_row(failures, 'a timeout'))}")
    found = await counts(http)
    assert (found["attempts failed"], found["attempts parked"]) == (2, 1)
    status = run.replace("sessions", "runs")
    assert (await http.get(status)).json["failures"] == failures
    await http.post(f"{run}/unpark")
    epoch = (await http.post(f"{run}/acquire")).json["epoch"]
    await http.post(f"{run}/finish?keep=60", epoch=epoch)
    assert (await http.get(status)).json["failures"] == failures


@pytest.mark.parametrize("end", ["returns", "sleeps", "is cancelled"])
async def test_a_failure_counts_if_its_run_is_not_parked_after_all(http: Client, end: str) -> None:
    await declare(http, "ship")
    run = await start(http)
    for _ in range(3):
        await attempt(http, run, "store?cause=failed&repeat_after=0")
    if end == "is cancelled":
        await http.delete(run)
    else:
        await attempt(http, run, "finish" if end == "returns" else "store")
    found = await counts(http)
    assert (found["attempts failed"], "attempts parked" in found) == (3, False)


async def test_a_refused_transaction_counts_nothing(http: Client) -> None:
    await declare(http, "ship")
    run = (await start(http)).rpartition("/")[2]
    twice = [{"op": "remove", "id": run}] * 2
    assert (await http.post("/v1/txn", json={"operations": twice})).json["code"] == "txn_aborted"
    assert await counts(http) == {}


async def test_later_functions_share_a_label(http: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(functions, "FUNCTIONS_MAX", 2)
    await declare(http, *"dcba")
    for name in "dcb":
        await attempt(http, await start(http, name), "park")
    scrape = parsed((await http.get("/metrics")).body.decode())
    found = scrape.families["ritornello_function_attempts"].samples
    parked = {one.labels["function"]: one.value for one in found if "parked" in one.labels.values()}
    assert parked == {"a": 0, "b": 1, "(others)": 2}


async def test_the_sum_over_nodes_counts_each_attempt_once(tmp_path: Path) -> None:
    async def work(callers: list[Client]) -> None:
        """At each node, a run fails, and is parked at the next node."""
        for here, there in zip(callers, [*callers[1:], callers[0]], strict=True):
            run = await start(here)
            await attempt(here, run, "store?cause=failed&repeat_after=0")
            await asyncio.sleep(0.2)
            await attempt(there, run, "park")

    async def failures(nodes: list[Running], callers: list[Client]) -> list[float]:
        await until(lambda: len({one.front.gateway.applied_index for one in nodes}) == 1)
        found = await counts(*callers)
        return [found.get(f"attempts {one}", 0) for one in ("failed", "parked")]

    settings = three_nodes(tmp_path)
    async with AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(running(settings))
        callers = [await stack.enter_async_context(client(one)) for one in nodes]
        await declare(callers[0], "ship")
        await work(callers)
        assert await failures(nodes, callers) == [3, 3]
        assert 0.4 < (await counts(*callers))["queue_seconds_sum"] < 30
        for node, caller in zip(nodes, callers, strict=True):  # the activity is of all nodes
            await node.front.activity.end_step(activity.STEP_MS)
            for query in ("", "?theme=ship"):
                series = (await caller.get(f"/v1/activity{query}")).json["series"]
                assert [series[f"{one}_attempts"] for one in ("begun", "ended", "failed")] == [
                    [6]
                ] * 3
                assert series["waited_ms"][0] > 400

        at = next(i for i, one in enumerate(nodes) if one.front.gateway.leader == one.node_id)
        await nodes[at].leave()
        await work(callers[:at] + callers[at + 1 :])
        [nodes[at]] = await stack.enter_async_context(running([settings[at]]))
        callers[at] = await stack.enter_async_context(client(nodes[at]))
        assert await failures(nodes, callers) == [2 + 2, 2 + 2]  # without the old leader's one
        assert await counts(callers[at]) == {}
        await work(callers)
        assert await failures(nodes, callers) == [7, 7]


async def warnings_of(http: Client) -> list[tuple[str, str | None]]:
    return [(one["code"], one["theme"]) for one in (await http.get("/v1/cluster")).json["warnings"]]


async def test_full_workers_are_named_with_their_step(memory: Node, http: Client) -> None:
    await declare(http, "charge", "mail", active=2)
    begun_ms = memory.now_ms
    async with ritornello.Client(memory.url) as worker:
        runs = [await start(http, name) for name in ("charge", "charge", "charge", "mail")]
        held = [await worker.take(one.rpartition("/")[2]) for one in runs[:2]]
        await memory.advance(5)
        note: dict[str, Any] = {"n": 0, "begun": "pay", "at": memory.now_ms, "worker": "web-1"}
        for one in held:
            await one.append(msgspec.json.encode(note))
        await memory.advance(65)
        await eventually(lambda: warnings_of(http), [("workers_full", "charge")])

        async def texts() -> list[str]:
            return [one["text"] for one in (await http.get("/v1/cluster")).json["warnings"]]

        # The first text may be from the middle of `advance`.
        text = "Runs wait for 1 full worker (web-1), busy with 2 runs of charge in the step pay"
        await eventually(texts, [f"{text} for up to 70 s"])
        run = (await http.get(f"/v1/runs/{held[0].id}")).json
        assert (run["step"], run["step_ms"]) == ("pay", pytest.approx(begun_ms, abs=100))

        await declare(http, "charge", "mail", worker="idle")  # it has room, but takes nothing
        await eventually(lambda: warnings_of(http), [("no_workers", "mail")])
        await http.delete("/v1/workers/idle")
        await eventually(lambda: warnings_of(http), [("workers_full", "charge")])
        for one in held:  # the worker is dead, but its record has not expired
            await one.park("lost")

    async def codes() -> set[str]:
        return {code for code, _ in await warnings_of(http)}

    await eventually(codes, {"no_workers", "sessions_parked"})


async def test_full_workers_are_named_with_their_handler(memory: Node, http: Client) -> None:
    fields = {"name": "web-1", "slots": 1, "active": 1, "themes": ["import", "mail"]}
    await http.put("/v1/workers/a", json=fields)
    async with ritornello.Client(memory.url) as worker:
        held = await worker.new("import")
        await worker.new("mail", after=0)
        await memory.advance(65)
        await eventually(lambda: warnings_of(http), [("workers_full", "import")])
        (warning,) = (await http.get("/v1/cluster")).json["warnings"]
        await held.remove()
    assert (
        warning["text"] == "Sessions wait for 1 full worker (web-1), busy with sessions of import"
    )


async def test_only_its_own_workers_are_busy_with_a_theme(memory: Node, http: Client) -> None:
    for name, slots, theme in (("web-1", 2, "import"), ("web-2", 1, "mail")):
        fields = {"name": name, "slots": slots, "active": slots, "themes": [theme]}
        await http.put(f"/v1/workers/{name}", json=fields)
    async with ritornello.Client(memory.url) as worker:
        held = [await worker.new(theme) for theme in ("import", "import", "mail")]
        for theme in ("import", "mail"):
            await worker.new(theme, after=0)
        await memory.advance(65)
        await eventually(lambda: warnings_of(http), [("workers_full", "import")])
        (warning,) = (await http.get("/v1/cluster")).json["warnings"]
        for session in held:
            await session.remove()
    assert warning["text"] == (
        "Sessions wait for 2 full workers (web-1, web-2), "
        "of which web-1 is busy with sessions of import"
    )


async def test_only_its_own_workers_are_busy_with_a_step(memory: Node, http: Client) -> None:
    await declare(http, "charge", active=2)
    await declare(http, "mail", worker="web-2", active=2)
    async with ritornello.Client(memory.url) as worker:
        runs = [await start(http, name) for name in ("charge", "charge", "mail", "mail") * 2]
        held = [await worker.take(run.rpartition("/")[2]) for run in runs[:4]]
        note: dict[str, Any] = {"n": 0, "begun": "pay", "at": memory.now_ms, "worker": "web-1"}
        await held[0].append(msgspec.json.encode(note))
        await memory.advance(65)
        await eventually(lambda: warnings_of(http), [("workers_full", "charge")])
        (warning,) = (await http.get("/v1/cluster")).json["warnings"]
        for session in held:
            await session.remove()
    assert "(web-1, web-2), of which web-1 is busy with 1 run of charge in" in warning["text"]


@pytest.mark.parametrize("has_keys", [True, False])
async def test_a_full_cluster_names_idempotency_keys_that_fill_it(
    memory: Node, http: Client, has_keys: bool
) -> None:
    await http.patch("/v1/cluster/limits", json={"state_bytes": 1 << 20})
    async with ritornello.Client(memory.url) as producer:

        async def leave_a_key(number: int) -> None:
            created = await producer.new("mail", after=60, idempotency_key=f"{number:0200}")
            await producer.remove(created.id)

        await producer.new("mail", bytes(100_000 if has_keys else 900_000), after=60)
        for first in range(0, 2000, 20):
            if await warnings_of(http):
                break
            await asyncio.gather(*map(leave_a_key, range(first, first + 20)))

    (warning,) = (await http.get("/v1/cluster")).json["warnings"]
    assert warning["code"] == "state_full"
    assert ("Idempotency keys use" in warning["help"]) is has_keys
    assert ("Remove sessions" in warning["help"]) is not has_keys


async def test_runs_that_wait_for_a_secret_are_a_warning(memory: Node, http: Client) -> None:
    async def hand_back(name: str, reason: str) -> None:
        (run,) = (await http.post(f"/v1/acquire?themes={name}")).json["sessions"]
        fields = {"cause": "shutdown", "reason": reason, "repeat_after": 5}
        await http.post(f"/v1/sessions/{run['id']}/store", json=fields, epoch=run["epoch"])

    await declare(http, "charge", "mail")
    await start(http, "charge")
    await start(http, "mail")
    for _ in range(4):
        assert await warnings_of(http) == []
        await hand_back("charge", NEEDS_SECRET + "3fa9c01e")
        await hand_back("mail", NEEDS_SECRET + "of a user's own text")
        await memory.advance(21)
    [told] = (await http.get("/v1/cluster")).json["warnings"]
    assert (told["code"], told["theme"]) == ("secret_missing", "charge")
    assert told["text"] == "Runs of charge wait for a worker that has the secret 3fa9c01e"
    assert memory.front.warnings.current(lambda _: False) == []
    await memory.advance(10)
    assert await warnings_of(http) == []


async def test_tasks_that_wait_for_their_code_are_a_warning(memory: Node, http: Client) -> None:
    async def hand_back(name: str, after_s: int) -> None:
        (run,) = (await http.post(f"/v1/acquire?themes={name}")).json["sessions"]
        fields = {"cause": "shutdown", "reason": NEEDS_OTHER_CODE, "repeat_after": after_s}
        await http.post(f"/v1/sessions/{run['id']}/store", json=fields, epoch=run["epoch"])

    await declare(http, "tasks.default", "mail")
    await http.post("/v1/functions/tasks.default/runs", json={"group": "shop.new", "check": False})
    await start(http, "mail")
    for after_s in (20, 20, 20, 150):
        assert await warnings_of(http) == []
        await hand_back("tasks.default", after_s)
        await hand_back("mail", after_s)  # it may only have a patch that was dropped
        await memory.advance(21)

    await memory.advance(100)  # the pauses of a task grow
    [told] = (await http.get("/v1/cluster")).json["warnings"]
    assert (told["code"], told["theme"]) == ("code_missing", "tasks.default")
    assert "such as shop.new, wait for a worker whose code fits" in told["text"]
    [counts] = (await http.get("/v1/run_counts?function=tasks.default")).json["counts"]
    assert (counts["task"], counts["handed_back"]) == ("shop.new", 1)

    await memory.advance(60)
    assert await warnings_of(http) == []


async def test_a_run_that_is_handed_back_is_ready_in_lists_and_counts(http: Client) -> None:
    await declare(http, "mail")
    for reason in (NEEDS_OTHER_CODE, "it sleeps"):
        await start(http, "mail")
        (run,) = (await http.post("/v1/acquire?themes=mail")).json["sessions"]
        fields = {"cause": "shutdown", "reason": reason, "repeat_after": 3600}
        await http.post(f"/v1/sessions/{run['id']}/store", json=fields, epoch=run["epoch"])
    await start(http, "mail")
    await http.post("/v1/themes/mail/pause")

    due, handed_back = (await http.get("/v1/runs?phase=ready")).json["runs"]
    assert (due["held_back"], handed_back["summary"]) == ("paused", NEEDS_OTHER_CODE)
    [counts] = (await http.get("/v1/run_counts?phase=ready")).json["counts"]
    assert (counts["count"], counts["ready"], counts["handed_back"]) == (2, 1, 1)


@pytest.mark.parametrize(
    ("verdict", "expected"), [("park", {"parked": 1}), ("finish", {"lost": 1, "returned": 1})]
)
async def test_the_first_death_of_a_task_counts_once(memory: Node, http: Client, verdict, expected):
    await declare(http, "tasks.default")
    answer = await http.post("/v1/functions/tasks.default/runs", json={"group": "shop.mail"})
    run = f"/v1/sessions/{answer.json['id']}"
    await http.post(f"{run}/acquire")
    await memory.advance(60, heartbeats=False)

    epoch = (await http.post(f"{run}/acquire")).json["epoch"]
    reason = {"reason": in_a_row(1, LOSS)} if verdict == "park" else {}
    assert (await http.post(f"{run}/{verdict}", epoch=epoch, json=reason)).status == 200
    found = await counts(http, function="tasks.default")
    attempts = {name: count for name, count in found.items() if name.startswith("attempts ")}
    assert attempts == {f"attempts {outcome}": count for outcome, count in expected.items()}


async def test_tasks_are_counted_by_name_up_to_a_limit(
    memory: Node, http: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(functions, "TASKS_MAX", 2)
    await declare(http, "tasks.default", "ship")
    for function, group, verdict in [
        ("ship", "example.org", "park"),
        ("tasks.default", "shop.mail", "park"),
        ("tasks.default", "shop.mail", "finish"),
        ("tasks.default", "shop.report", "finish"),
        ("tasks.default", "shop.third", "park"),
    ]:
        answer = await http.post(f"/v1/functions/{function}/runs", json={"group": group})
        await attempt(http, f"/v1/sessions/{answer.json['id']}", verdict)
    samples = parsed((await http.get("/metrics")).body.decode()).samples
    assert {
        (dict(labels)["task"], dict(labels)["outcome"]): value
        for (name, labels), value in samples.items()
        if value and name == "ritornello_task_attempts_total"
    } == {
        ("shop.mail", "parked"): 1,
        ("shop.mail", "returned"): 1,
        ("shop.report", "returned"): 1,
        ("(others)", "parked"): 1,
    }
    assert (await counts(http, function="tasks.default"))["attempts parked"] == 2

    await memory.front.activity.end_step(10_000)
    for task, ended, failed in [("shop.mail", 2, 1), ("shop.third", None, None)]:
        series = (await http.get(f"/v1/activity?theme=tasks.default&task={task}")).json["series"]
        assert (series["ended_attempts"], series["failed_attempts"]) == ([ended], [failed])
        assert series["ready"] == [None]
    assert (await http.get("/v1/activity?task=shop.mail")).status == 400

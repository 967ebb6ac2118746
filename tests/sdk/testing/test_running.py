"""Users' tests can run the functions of an app, with a clock that advances by itself."""

import asyncio
from collections import Counter

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import DeadlineExceeded, RunParked
from ritornello.sessions.calls import Calls
from ritornello.testing import LocalServer
from ritornello.testing.running import ClockDriver
from ritornello_state import StateMachine

pytestmark = pytest.mark.live


app = ritornello.App("http://127.0.0.1:9")  # no server listens here
sync_app = ritornello.sync.App("http://127.0.0.1:9")
done: list[str] = []


@pytest.fixture(autouse=True)
def clear_done() -> None:
    done.clear()


def note(what: str) -> str:
    done.append(what)
    return f"{what} {len(done)}"


@app.function
async def ship(address: str) -> list[str]:
    label = await app.step(note, "label")
    await app.sleep("2d")
    payment = await app.receive("paid", timeout="3d")
    return [label, await app.step(note, f"{address} {payment}")]


@sync_app.function
def ship_sync(address: str) -> list[str]:
    label = sync_app.step(note, "label")
    sync_app.sleep("2d")
    return [label, sync_app.step(note, address)]


async def test_waiting_for_a_result_lets_time_pass(ritornello_server: LocalServer) -> None:
    begun_ms = ritornello_server.clock.now_ms
    async with ritornello_server.run(app):
        run = await ship.start("Berlin")
        with pytest.raises(DeadlineExceeded):
            await run.result(timeout="1d")
        assert done == ["label"]
        assert await run.result() == ["label 1", "Berlin None 2"]
        assert 0 <= ritornello_server.clock.now_ms - begun_ms - 5 * 86_400_000 < 5_000


async def test_advance_lets_exactly_this_time_pass(ritornello_server: LocalServer) -> None:
    async with ritornello_server.run(app) as running:
        run = await ship.start("Berlin", key="order-1")
        await running.advance(0)
        assert done == ["label"]
        await running.advance("2d")
        await ship.send("order-1", "paid", 999)
        await running.advance(0)
        assert done == ["label", "Berlin 999"]
        assert await run.result(timeout=0) == ["label 1", "Berlin 999 2"]


def test_without_an_event_loop(ritornello_server: LocalServer) -> None:
    with ritornello_server.run(sync_app) as running:
        running.kill()
        run = ship_sync.start("Berlin")
        running.advance(0)
        assert done == ["label"]
        running.advance()
        assert done == ["label", "Berlin"]
        assert run.result() == ["label 1", "Berlin 2"]


@pytest.mark.parametrize("after", [None, "note"])
async def test_killed_functions_continue(ritornello_server: LocalServer, after: str | None) -> None:
    other = ritornello.App()
    begun: list[str] = []

    async def pack(item: int) -> int:
        await other.step(note, f"pack {item}")
        await other.sleep("1h")
        return item

    @other.function
    async def parcel() -> list[int]:
        begun.append("again")
        items = await asyncio.gather(*map(pack, range(3)))
        await other.step(note, "send")
        return items

    async with ritornello_server.run(other) as running:
        running.kill(after=after)
        run = await parcel.start()
        assert await run.result(timeout="1h") == [0, 1, 2]
    assert sorted(done) == ["pack 0", "pack 1", "pack 2", "send"]
    assert len(begun) > 3


async def test_killing_after_an_unknown_step_fails(ritornello_server: LocalServer) -> None:
    with pytest.raises(AssertionError, match="no function was killed after the step lable"):
        async with ritornello_server.run(app) as running:
            running.kill(after="lable")
            await (await ship.start("Berlin")).result()


@pytest.mark.usefixtures("_at_noon")
async def test_scheduled_functions_run(ritornello_server: LocalServer) -> None:
    other = ritornello.App()

    @other.function(every="4h")
    async def clean_up() -> None:
        await other.step(note, "clean")

    @other.function(cron="0 6 * * *", zone="Europe/Berlin")
    async def report() -> None:
        await other.step(note, "report")

    ritornello_server.clock.advance("30d")  # schedules use the same clock
    async with ritornello_server.run(other) as running:
        await running.advance(0)
        assert done == ["clean"]
        await running.advance("1d")
        assert done.count("clean") == 1 + 6
        assert done.count("report") == 1


async def test_functions_that_wait_for_others_let_time_pass(ritornello_server: LocalServer) -> None:
    other = ritornello.App()

    @other.function
    async def child(number: int) -> int:
        for _ in range(3):
            await other.sleep("12h")
        return number

    @other.function
    async def parent() -> int:
        runs = [await child.start(number) for number in range(3)]
        found = sum(await asyncio.gather(*(run.result() for run in runs)))
        await other.sleep("1d")
        return found

    async with ritornello_server.run(other):
        runs = [await parent.start() for _ in range(3)]
        assert await asyncio.gather(*(run.result(timeout="2d12h") for run in runs)) == [3] * 3


@pytest.mark.parametrize("after", [0, "1h"])
def test_results_reads_each_job_and_the_state_a_fixed_number_of_times(
    ritornello_server, monkeypatch, after
):
    other = ritornello.sync.App()
    echo = other.handler("echo", payload=int)(lambda _session, number: number)
    counts = Counter()

    def count_calls(owner, name):
        method = getattr(owner, name)

        def counted(*args, **kwargs):
            counts[name] += 1
            return method(*args, **kwargs)

        monkeypatch.setattr(owner, name, counted)

    with ritornello_server.run(other) as running:
        jobs = echo.new_many(range(100), after=after)
        running.advance(0)
        count_calls(Calls, "get")
        count_calls(ClockDriver, "settle")
        count_calls(StateMachine, "sessions")
        assert other.results(jobs) == [*range(100)]
        assert counts == Counter(get=200 if after else 100, settle=1, sessions=2 if after else 0)


async def test_results_has_a_result_that_expires_while_it_waits(ritornello_server):
    other = ritornello.App()

    @other.function(keep="1h")
    async def wait(days: int) -> int:
        await other.sleep(days * 86_400)
        return days

    async with ritornello_server.run(other):
        assert await other.results(await wait.start_many([(3,), (1,), (2,)])) == [3, 1, 2]
        runs = await wait.start_many([(3,), (1,), (2,)])
        assert [await run.result() async for run in other.as_completed(runs)] == [1, 2, 3]


async def test_a_run_that_cannot_end_is_reported(ritornello_server: LocalServer) -> None:
    other = ritornello.App()

    @other.function(every="1s")
    async def look() -> None: ...

    @other.function
    async def wait() -> None:
        await other.receive("paid")

    @other.function(max_attempts=3)
    async def fail() -> None:
        raise ConnectionError

    async with ritornello_server.run(other) as running:
        run = await wait.start()
        with pytest.raises(DeadlineExceeded, match="no other run is due"):
            await run.result()
        begun_ms = ritornello_server.clock.now_ms
        await running.advance()
        assert ritornello_server.clock.now_ms == begun_ms + 1_000
        with pytest.raises(RunParked, match="ConnectionError"):
            await (await fail.start()).result()


async def test_apps_that_call_each_other_leave_their_cluster_alone(ritornello_server, monkeypatch):
    with LocalServer() as real, real.sync_client() as client:
        monkeypatch.setenv("RITORNELLO_URL", real.url)
        shop, billing = ritornello.App(), ritornello.App()

        @billing.function
        async def charge() -> str:
            await billing.sleep("1d")
            return "charged"

        @shop.function
        async def order() -> str:
            return await (await charge.start()).result()

        async with ritornello_server.run(shop), ritornello_server.run(billing):
            assert await (await order.start()).result() == "charged"
        assert list(client.list()) == []


async def test_a_function_that_uses_a_real_cluster_causes_a_warning(ritornello_server):
    shop, billing = ritornello.App(), ritornello.App("http://billing.invalid:7601")

    @billing.function
    async def charge() -> None: ...

    @shop.function(max_attempts=1)
    async def order() -> None:
        await charge.start()  # warnings are errors here, so nothing is sent

    async with ritornello_server.run(shop):
        with pytest.raises(RunParked, match="RealClusterWarning: a function in a test uses the"):
            await (await order.start()).result()

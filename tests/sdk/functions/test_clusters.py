"""Functions and runs of two clusters, whose ids are the same."""

import asyncio
from collections.abc import Iterator

import pytest

import ritornello
import ritornello.sync
from ritornello.errors import RunParked
from ritornello.testing import LocalServer
from tests.sdk.functions.working import stored, working
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live


@pytest.fixture
def other_server() -> Iterator[LocalServer]:
    with LocalServer() as server:
        yield server


@pytest.fixture
def here(ritornello_server: LocalServer) -> ritornello.App:
    return ritornello.App(ritornello_server.url)


@pytest.fixture
def there(other_server: LocalServer) -> ritornello.App:
    return ritornello.App(other_server.url)


async def double(number: int) -> int:
    return 2 * number


async def test_runs_of_two_clusters_are_different(
    here: ritornello.App, there: ritornello.App, ritornello_server: LocalServer
) -> None:
    one = await here.function(double).start(1, key="one")
    two = await there.function(double).start(2, key="two")
    assert one.id == two.id
    assert one != two
    assert len({one, two}) == 2
    again = ritornello.App(ritornello_server.url)
    assert await again.function(double).get("one") == one


async def test_as_completed_returns_the_runs_of_all_clusters(
    here: ritornello.App, there: ritornello.App
) -> None:
    runs = [await app.function(double).start(number) for number, app in enumerate((here, there))]
    assert runs[0].id == runs[1].id
    async with working(here), working(there):
        found = [await run.result() async for run in here.as_completed([*runs, *runs], timeout=10)]
    assert sorted(found) == [0, 2]


def test_as_completed_of_sync_apps_returns_the_runs_of_all_clusters(
    ritornello_server: LocalServer, other_server: LocalServer
) -> None:
    def triple(number: int) -> int:
        return 3 * number

    apps = [ritornello.sync.App(one.url) for one in (ritornello_server, other_server)]
    functions = [app.function(triple) for app in apps]
    with ritornello_server.run(apps[0]), other_server.run(apps[1]):
        runs = [function.start(number) for number, function in enumerate(functions)]
        assert runs[0].id == runs[1].id
        for run in runs:
            run.result()
        assert sorted(run.result() for run in apps[0].as_completed(runs)) == [0, 3]


async def test_a_run_awaits_runs_of_both_clusters(
    here: ritornello.App, there: ritornello.App
) -> None:
    near, far = here.function(double), there.function(double)
    ids: set[str] = set()

    @here.function
    async def add() -> list[int]:
        runs = [await near.start(1), await far.start(2)]
        ids.update(run.id for run in runs)
        found = [await run.result() async for run in here.as_completed(runs)]
        await here.sleep(1.1)  # the function runs again from the top
        return [*found, await runs[1].result()]

    await far.start(0)  # so that the next ids are equal
    async with working(here), working(there):
        *found, last = await (await add.start()).result(timeout=20)
    assert (sorted(found), last) == ([2, 4], 4)
    assert len(ids) == 1


async def test_a_wait_for_a_run_names_its_cluster(
    here: ritornello.App, there: ritornello.App, other_server: LocalServer
) -> None:
    far = there.function(double)

    @here.function
    async def ask() -> int:
        return await (await far.start(2)).result()

    async with working(here), asyncio.timeout(PATIENCE_S):
        run = await ask.start()
        while "waits for <run" not in (summary := (await run.status()).summary):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert summary.endswith(f"of double> in {other_server.url}")
    assert [one.cluster for one in await run.steps()] == [other_server.url]


async def test_a_run_refuses_the_id_of_another_cluster(
    here: ritornello.App, there: ritornello.App
) -> None:
    """The function chose another cluster when it ran again, as after a change of their number."""
    parts = [there.function(double), here.function(double)]

    @here.function(max_attempts=1)
    async def spread() -> None:
        run = await parts[0].start(1)
        await here.sleep(1.1)
        await run.cancel()

    async with working(here):
        run = await spread.start()
        await stored(here, run)
        parts.reverse()
        with pytest.raises(RunParked, match=r"double.start in http.*of this run"):
            await run.result(timeout=10)


async def test_a_transaction_refuses_the_sessions_of_another_cluster(
    ritornello_server: LocalServer, other_server: LocalServer
) -> None:
    async with (
        ritornello_server.client() as near,
        other_server.client() as far,
        near.new("pack") as session,
    ):
        with pytest.raises(ValueError, match="another cluster"):
            async with far.txn() as txn:
                txn.remove(session)
                txn.new("mail")
        assert not await far.themes()
        await session.remove()


async def test_a_transaction_may_use_another_address_of_the_same_cluster(
    ritornello_server: LocalServer,
) -> None:
    other_address = ritornello_server.url.replace("127.0.0.1", "localhost")
    async with (
        ritornello_server.client() as holder,
        ritornello.Client(other_address) as client,
        holder.new("pack") as session,
    ):
        async with client.txn() as txn:
            txn.remove(session)
            txn.new("mail")
        assert not session.is_held
        assert len([one async for one in client.list()]) == 1


async def test_an_erasure_spares_the_job_of_another_clusters_run_with_the_same_id(
    here: ritornello.App, there: ritornello.App
) -> None:
    @there.handler("mail")
    async def mail(_session: ritornello.Session, _address: str) -> None: ...

    @here.function
    async def campaign() -> str:
        return (await mail.new("ada")).id

    stranger = await there.function(double).start(1, key="stranger")
    run = await campaign.start()
    assert run.id == stranger.id
    async with working(here):
        job_id = await run.result()

    assert (await there.change_runs("erase", key="stranger")).count == 1
    assert [job.id async for job in there.client().list("mail")] == [job_id]

"""A worker of 0.11.0 fails a run that is asked to clean up, unless its function has `undo=True`."""

from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from tests.api.http.client import Client, client
from tests.api.runs.calls import START, act, declaration
from tests.api.servers import REPLICA, server

pytestmark = pytest.mark.live

OLD = "0.11.0", False
OLD_WITH_UNDO = "0.11.0", True
NEW = "0.12.0", True


@pytest.fixture
async def http(tmp_path, level: int) -> AsyncIterator[Client]:
    replica = replace(REPLICA, level=level)
    async with server(tmp_path, replica=replica) as node, client(node) as http:
        yield http


async def register(http: Client, release: str, undo: bool) -> None:
    fields = {"release": release, "functions": {"ship": declaration(undo=undo)}}
    assert (await http.put(f"/v1/workers/{release}-{undo}", json=fields)).status == 200


async def begin(http: Client, *, is_held: bool) -> str:
    id = (await http.post(START)).json["id"]
    path = f"/v1/sessions/{id}"
    epoch = (await http.post(f"{path}/acquire")).json["epoch"]
    step = b'{"n":1,"step":"pack"}'
    assert (await http.post(f"{path}/append", step, epoch=epoch)).status == 200
    if not is_held:
        assert (await http.post(f"{path}/store?repeat_after=1h", epoch=epoch)).status == 200
    return id


@pytest.mark.parametrize(
    ("level", "workers", "cleans_up"),
    [
        (14, [OLD], False),
        (14, [OLD, NEW], False),  # the new worker takes no runs yet
        (14, [OLD_WITH_UNDO, OLD], True),
        (15, [OLD], False),
        (15, [OLD, NEW], True),
    ],
)
async def test_a_run_is_removed_if_no_worker_can_clean_up(
    http: Client, workers: list[tuple[str, bool]], cleans_up: bool
) -> None:
    for worker in workers:
        await register(http, *worker)

    for is_held in (False, True):
        id = await begin(http, is_held=is_held)
        assert (await http.post(f"/v1/runs/{id}/cancel")).json["undoes"] == cleans_up
        await begin(http, is_held=is_held)
    await act(http, "function=ship", "cancel")

    assert len((await http.get("/v1/sessions")).json["sessions"]) == (4 if cleans_up else 0)


@pytest.mark.parametrize(("level", "cleans_up"), [(14, False), (15, True)])
async def test_without_workers_the_level_says_which_will_come(
    http: Client, cleans_up: bool
) -> None:
    await register(http, *OLD)
    id = await begin(http, is_held=False)
    assert (await http.delete("/v1/workers/0.11.0-False")).status == 200
    assert (await http.post(f"/v1/runs/{id}/cancel")).json["undoes"] == cleans_up


@pytest.mark.parametrize("level", [14])
async def test_an_old_worker_undoes_a_first_step_that_has_no_record(http: Client) -> None:
    await register(http, *OLD_WITH_UNDO)
    await http.post(START)
    assert (await http.post("/v1/runs/1/cancel")).json["undoes"]
    assert not (await http.post("/v1/runs/1/cancel", json={"force": True})).json["undoes"]

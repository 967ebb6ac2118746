"""A theme has either a function or handlers, because a handler would destroy a function's runs."""

import asyncio
import subprocess

import pytest

import ritornello
from ritornello.errors import RequestError
from ritornello_api.node.worker_themes import WorkerThemes
from tests.api.runs.calls import declaration
from tests.clients.tools import project_with_package
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live

HANDLER = {"themes": ["ship"], "defaults": {"ship": {"max_active": 1}}}
FUNCTION = {"functions": {"ship": declaration()}}
CONFLICT = (409, "theme_conflict")
WORKER_IN_NODE = """
import { Client } from "ritornello";
const handled = () => process.exit(1);
await new Client({ urls: process.argv[1] }).work("ship", handled).catch((e) => console.log(e.code));
"""


@pytest.mark.parametrize(("first", "second"), [(FUNCTION, HANDLER), (HANDLER, FUNCTION)])
async def test_the_second_kind_is_refused_without_an_effect(http, first, second):
    async def everything():
        paths = ("workers", "functions", "themes/ship")
        return [(await http.get(f"/v1/{path}")).json for path in paths]

    assert (await http.put("/v1/workers/first", json=first)).status == 200
    before = await everything()
    assert (await http.put("/v1/workers/second", json=second)).problem == CONFLICT
    assert await everything() == before


async def test_one_worker_cannot_have_both(http):
    assert (await http.put("/v1/workers/both", json=HANDLER | FUNCTION)).problem == CONFLICT


async def test_a_function_can_take_the_theme_of_a_stopped_handler(http):
    await http.put("/v1/workers/old", json=HANDLER)
    await http.delete("/v1/workers/old")
    assert (await http.put("/v1/workers/new", json=FUNCTION)).status == 200


async def test_a_functions_worker_does_not_start_beside_a_handler(ritornello_server, http):
    app = ritornello.App()

    @app.function
    async def ship(): ...

    await http.put("/v1/workers/old", json=HANDLER)
    with pytest.raises(RequestError, match="stop that worker first"):
        async with ritornello_server.run(app):
            pass


@pytest.mark.parametrize("is_async", [True, False])
async def test_an_overlooked_handler_stops_at_its_next_renewal(
    ritornello_server, http, monkeypatch, is_async
):
    monkeypatch.setattr("ritornello_api.routes.functions.workers.WORKER_RENEWS_MS", 50)
    monkeypatch.setattr(WorkerThemes, "has_handler", lambda *_: False)  # as after a node's restart
    app = ritornello.App(ritornello_server.url)
    app.sync.handler("ship")(lambda _session: None)
    worker = (app if is_async else app.sync).worker()
    running = asyncio.create_task(worker.run() if is_async else asyncio.to_thread(worker.run))
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not (await http.get("/v1/workers")).json["workers"]:
                assert not running.done()
            assert (await http.put("/v1/workers/new", json=FUNCTION)).status == 200
            with pytest.raises(RequestError, match="choose another theme"):
                await running
    finally:
        worker.stop()


@pytest.mark.needs("npm")
async def test_a_typescript_handler_gets_no_run(ritornello_server, http, tmp_path_factory):
    project = await asyncio.to_thread(project_with_package, tmp_path_factory)
    await http.put("/v1/workers/python", json=FUNCTION)
    run = (await http.post("/v1/functions/ship/runs")).json

    command = ["node", "--input-type=module", "-e", WORKER_IN_NODE, ritornello_server.url]
    output = await asyncio.to_thread(
        subprocess.check_output, command, cwd=project, text=True, timeout=PATIENCE_S
    )
    assert output == "theme_conflict\n"
    assert (await http.get(f"/v1/runs/{run['id']}")).json["phase"] == "ready"


async def test_a_bare_worker_takes_no_runs(ritornello_server, http):
    await http.put("/v1/workers/first", json=FUNCTION)
    run = (await http.post("/v1/functions/ship/runs", json={"check": False})).json
    async with ritornello.Client(ritornello_server.url) as client:
        worker = ritornello.Worker(client)
        worker.handler("ship")(_never_called)
        with pytest.raises(RequestError, match="ship is a durable function"):
            await asyncio.wait_for(worker.run(), PATIENCE_S)
        assert (await client.get(run["id"])).attempts == 0


async def _never_called(_session):
    pytest.fail("the handler has got a run")

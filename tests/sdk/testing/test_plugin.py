"""The pytest plug-in in users' projects."""

import re
import subprocess
import sys

import pytest

from tests.sdk.testing.projects import run

pytestmark = pytest.mark.live


pytest_plugins = ["pytester"]

ASYNCIO = """
import pytest

pytestmark = pytest.mark.asyncio

async def test_it(ritornello_server):
    async with ritornello_server.client() as client:
        created = await client.new(7, after=60)
        ritornello_server.clock.advance(60)
        async with client.acquire(7, wait=5) as session:
            assert session.id == created.id
            await session.remove()
"""

AIOHTTP = """
from aiohttp import web
import pytest

@pytest.mark.asyncio
async def test_it(aiohttp_client, ritornello_server):
    async with ritornello_server.client() as client:
        async def order(request):
            created = await client.new(7, await request.read(), after=0)
            return web.json_response({"id": created.id})

        app = web.Application()
        app.router.add_post("/orders", order)
        shop = await aiohttp_client(app)
        answer = await shop.post("/orders", data=b"ship it")
        id = (await answer.json())["id"]
        assert (await client.get(id)).data == b"ship it"
"""

SYNC = """
def test_one(ritornello_server, ritornello_sync_client):
    ritornello_sync_client.new(7, after=0)
    assert ritornello_sync_client.theme(7).ready == 1

def test_each_has_its_own(ritornello_server, ritornello_sync_client):
    assert ritornello_sync_client.theme(7).ready == 0
    ritornello_sync_client.new(7).append(b"held at the end of the test")
"""

CLUSTER = """
def test_it_fails(ritornello_cluster):
    cluster = ritornello_cluster(1)
    with cluster.sync_client() as client:
        client.new(7, after=0)
    assert False, "as expected"
"""

FUNCTIONS = """
import pytest
import ritornello

app = ritornello.App()
paid = []

@app.function
async def right() -> int:
    for number in range(3):
        await app.step(paid.append, number)
    return len(paid)

@app.function
async def wrong() -> int:
    paid.append("outside a step")
    await app.step(int)
    return len(paid)

@pytest.mark.asyncio
@pytest.mark.parametrize("function, expected", [(right, 3), (wrong, 1)])
async def test_it_pays_once(ritornello_server, function, expected):
    paid.clear()
    async with ritornello_server.run(app):
        run = await function.start()
        assert await run.result() == expected
"""

FAILING = """
import pytest
import ritornello.sync

app = ritornello.sync.App()

@app.handler("mail")
def mail(session):
    if session.key == "recovers" and session.attempts > 1:
        return ritornello.Store(after="1d")
    raise KeyError

@app.function
def pay(key):
    if key != "recovers":
        raise KeyError

@pytest.mark.parametrize("key", ["ignored", "seen", "recovers"])
def test_it(ritornello_server, key):
    with ritornello_server.run(app) as running:
        job = app.client().new("mail", key=key, after=0)
        run = pay.start(key, key=key)
        running.advance("1h")
        if key == "seen":
            app.client().get(job.id)
            run.status()
"""

PARKED = """
import pytest
import ritornello.sync
from ritornello.errors import RunParked

app = ritornello.sync.App(errors="message")

@app.function(max_attempts=1)
def pay() -> None:
    raise ValueError("no money")

@app.function
def order() -> None:
    try:
        pay.start().result()
    except RunParked:
        pass

@pytest.mark.parametrize("then", ["nothing", "fail", "status", "result", "list", "again"])
def test_it(ritornello_server, ritornello_sync_client, then):
    with ritornello_server.run(app) as running:
        run = pay.start(key=then)
        order.start()
        running.advance("1h")
        if then in {"status", "again"}:
            run.status()
        if then == "again":
            run.rewind(0)
            running.advance(0)
        if then == "result":
            pytest.raises(RunParked, run.result)
        assert then != "fail"
    if then == "list":
        list(ritornello_sync_client.list("pay"))
"""

RISKY = """
from contextlib import suppress
from ritornello.sync import App

def test_a_caught_error(ritornello_server):
    app = App()

    @app.function
    def sell():
        with suppress(ValueError):
            app.step(int, "x")

    with ritornello_server.run(app):
        sell.start().result()
"""

# Makes pytest behave as if the server were not installed.
WITHOUT_SERVER = """
import pytest

@pytest.fixture(autouse=True)
def nothing_installed(monkeypatch):
    monkeypatch.setattr("ritornello.testing.found._entry_points", lambda name: ())
"""


def test_an_option_kills_functions(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_functions=FUNCTIONS)
    run(pytester).assert_outcomes(passed=2)
    killed = run(pytester, "--ritornello-kill")
    killed.assert_outcomes(passed=1, failed=1)
    killed.stdout.fnmatch_lines(["FAILED *wrong-1* - assert 2 == 1"])


def test_a_determinism_warning_fails_its_test(pytester: pytest.Pytester) -> None:
    fresh = "import os; id = os.getpid()\n    await app.step(paid.append, 1)\n    assert id"
    pytester.makepyfile(test_functions=FUNCTIONS.replace('paid.append("outside a step")', fresh))
    result = run(pytester)
    result.assert_outcomes(passed=1, failed=1)
    result.stdout.fnmatch_lines(["*test_functions.py:15: the variable id of wrong comes from*"])


def test_risks_are_shown_and_fail_no_test(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(RISKY)
    result = run(pytester, "-W", "error")
    result.assert_outcomes(passed=1, warnings=1)
    result.stdout.fnmatch_lines(["*:7: UsageWarning: sell returns after the step int has failed*"])


def test_parked_runs_are_listed_unless_the_test_has_looked(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(PARKED)
    result = run(pytester)
    result.assert_outcomes(passed=5, failed=1)
    listed = re.findall(r"(?m)^( *)run (\w+) of pay is parked: .*no money", result.stdout.str())
    assert listed[0] == ("", "fail")  # in its own report
    assert sorted(key for _, key in listed[1:]) == ["again", "fail", "nothing"]


def test_failing_jobs_are_listed_unless_the_test_has_looked(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(FAILING)
    result = run(pytester)
    result.assert_outcomes(passed=3)
    listed = re.findall(r"(\w+) (\w+) of \w+ still fails: KeyError", result.stdout.str())
    assert listed == [("run", "ignored"), ("session", "ignored")]


def test_a_project_uses_the_server(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_asyncio=ASYNCIO, test_aiohttp=AIOHTTP, test_sync=SYNC)
    run(pytester).assert_outcomes(passed=4)


def test_the_logs_of_nodes_are_shown_when_a_test_fails(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(CLUSTER)
    result = run(pytester)
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["*as expected*", "*log of node-0 of cluster 0*", "*serves http:*"])


def test_the_frames_of_the_client_are_not_shown(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("""
        def test_it(ritornello_sync_client):
            ritornello_sync_client.get("17")
    """)
    result = run(pytester)
    result.assert_outcomes(failed=1)
    result.stdout.fnmatch_lines(["E *SessionNotFound*", "", "test_*.py:2: SessionNotFound"])


def test_without_the_server_it_says_what_to_install(pytester: pytest.Pytester) -> None:
    pytester.makeconftest(WITHOUT_SERVER)
    pytester.makepyfile("""
        def test_server(ritornello_server): pass
        def test_client(ritornello_sync_client): pass
        def test_cluster(ritornello_cluster): ritornello_cluster(3)
    """)
    result = run(pytester)
    result.assert_outcomes(errors=2, failed=1)
    result.stdout.fnmatch_lines(['*pip install "ritornello-server @ git+URL"*'] * 3)
    assert "Traceback" not in result.stdout.str()


def test_pytest_lists_the_fixtures_with_their_docstrings(pytester: pytest.Pytester) -> None:
    listed = run(pytester, "--fixtures").stdout.str()
    for name in ("ritornello_server", "ritornello_sync_client", "ritornello_cluster"):
        assert re.search(rf"^{name} .*\n    \w", listed, re.MULTILINE), name


def test_the_plug_in_imports_nothing_until_it_is_used(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import sys

        def test_nothing_is_imported():
            found = {name.partition(".")[0] for name in sys.modules}
            assert "ritornello_pytest" in found
            assert not found & {"ritornello", "aiohttp", "msgspec", "api", "cluster", "state"}
        """
    )
    # The aiohttp plug-in would import aiohttp itself.
    run(pytester, "-pno:aiohttp").assert_outcomes(passed=1)


def test_the_client_alone_imports_nothing_of_the_server() -> None:
    says = (
        "import sys, ritornello.testing, ritornello_pytest\n"
        "print(sorted({'api', 'cluster', 'state'} & set(sys.modules)))"
    )
    done = subprocess.run(  # noqa: S603 - our own
        [sys.executable, "-c", says], capture_output=True, text=True, timeout=30, check=True
    )
    assert done.stdout.strip() == "[]"

"""No session is parked without a call, because a last attempt counts only once it has begun."""

import subprocess

import pytest

import ritornello.sync
from tests.sdk.apps import connections_of
from tests.sdk.cli.commands import _COMMAND
from tests.support.waiting import until_sync

pytestmark = pytest.mark.live

each_handler = pytest.mark.parametrize("options", [{}, {"batch": 5}], ids=str)

# An image kills the process whenever that holds rows, which wait for a full batch or a pause.
PROGRAM = """
import os
import ritornello.sync
from ritornello.workers.batches import collector

collector.PAUSE_S = {pause_s}  # before the first call after a crash

app = ritornello.sync.App({url!r})

@app.handler("rows", batch=100, linger="1h", max_attempts=2, repeat_ms=0)
def rows(sessions):
    return ritornello.Remove()

@app.handler("images", max_attempts=1)
def images(session):
    while not app.client().theme("rows").active:
        pass
    os.kill(os.getpid(), 9)
"""


@pytest.fixture
def app(ritornello_server):
    ritornello_server.clock.freeze()
    app = ritornello.sync.App(ritornello_server.url)
    with connections_of(app):
        yield app


def define(app, options, work):
    """A handler with a single attempt. Returns the list of its calls."""
    calls = []

    @app.handler("job", **options)
    def job(given):
        calls.append(given[0] if options else given)
        return work()

    app.client().set_policy("job", max_attempts=1)
    return calls


@each_handler
def test_a_session_that_is_lost_on_its_way_keeps_its_last_attempt(app, ritornello_server, options):
    calls = define(app, options, lambda: ritornello.Finish(keep="1h"))
    client = app.client()
    lost = ritornello_server.faults.drop(of="session")
    created = client.new("job", after=0)

    with app.working():
        until_sync(lambda: lost.is_over)
        ritornello_server.clock.advance(31)
        until_sync(lambda: client.get(created.id).phase != "active")
        assert client.get(created.id).phase == "stored"
        client.store(created.id, 0)
        assert client.get(created.id, wait=50).phase == "done"
    assert [(session.attempts, session.epoch) for session in calls] == [(1, 2)]


@each_handler
@pytest.mark.parametrize("loses_response", [False, True])
def test_a_last_attempt_that_has_begun_counts(app, ritornello_server, options, loses_response):
    calls = define(app, options, lambda: 1 / 0)
    if loses_response:
        ritornello_server.faults.drop(of="append")
    created = app.client().new("job", after=0)
    with app.working():
        ended = app.client().get(created.id, wait=50)
    assert (ended.phase, [end.cause for end in ended.history]) == ("parked", ["failed"])
    assert [session.history for session in calls] == [()]


@pytest.mark.slow
def test_crashes_of_another_handler_park_no_waiting_session(sync_node, sync_client, tmp_path):
    with sync_client.txn() as txn:
        for _ in range(10):
            txn.new("rows")
    workers = []

    def is_drained():
        if not workers or workers[-1].poll() is not None:
            is_crashing = len(workers) < 3
            if is_crashing:
                sync_client.new("images", after=0)
            program = PROGRAM.format(url=sync_node.url, pause_s=600 if is_crashing else 0)
            (tmp_path / "shop.py").write_text(program)
            workers.append(subprocess.Popen([*_COMMAND, "run", "shop"], cwd=tmp_path))  # noqa: S603 - our own
        rows = sync_client.theme("rows")
        return not rows.ready + rows.active + rows.stored

    try:
        until_sync(is_drained)
    finally:
        workers[-1].kill()
        workers[-1].wait()
    assert list(sync_client.list("rows")) == []

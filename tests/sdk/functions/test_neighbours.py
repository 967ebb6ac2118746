"""A worker and the libraries that patch threads or asyncio leave each other intact."""

import os
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

import ritornello.sync
from ritornello.common import forks
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.live

PROGRAM = Path(__file__).with_name("neighbour_program.py")


@pytest.mark.parametrize("turn", ["first", "last"])
@pytest.mark.parametrize("neighbour", ["sentry", "opentelemetry", "gevent"])
def test_threads_tasks_and_timers_work_beside_a_neighbour(ritornello_server, neighbour, turn):
    command = [sys.executable, "-P", PROGRAM, ritornello_server.url, neighbour, turn]
    done = subprocess.run(command, timeout=PATIENCE_S, capture_output=True, text=True, check=False)  # noqa: S603
    assert done.returncode == 0, done.stderr


def test_a_worker_warns_before_uwsgi_can_fork(ritornello_server, monkeypatch, caplog):
    master = SimpleNamespace(worker_id=lambda: 0, masterpid=os.getpid, opt={})
    monkeypatch.setitem(sys.modules, "uwsgi", master)
    forks.warn_in_master.cache_clear()
    app = ritornello.sync.App(ritornello_server.url)
    app.function(name="ship")(lambda: None)
    with app.working():
        pass

    # In the master, the worker's own thread may never run.
    warned_in = [record.thread for record in caplog.records if "lazy-apps" in record.message]
    assert warned_in == [threading.get_ident()]


def test_an_app_that_patches_with_gevent_is_told_how_to_run(ritornello_server, tmp_path):
    (tmp_path / "shop.py").write_text("import gevent.monkey; gevent.monkey.patch_all()")
    command = [sys.executable, "-m", "ritornello", "--url", ritornello_server.url, "run", "shop"]
    done = subprocess.run(  # noqa: S603
        command, cwd=tmp_path, timeout=PATIENCE_S, capture_output=True, text=True, check=False
    )
    # In some versions of Python, the import succeeds.
    assert "python -m gevent.monkey" in done.stderr or "has no app" in done.stderr

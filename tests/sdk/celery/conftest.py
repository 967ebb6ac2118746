"""Celery apps in the test's process, and real workers with the tasks of `shop.py`."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ritornello.transport.core import process
from tests.support.waiting import until_sync


def broker_url(*urls: str) -> str:
    return ";".join(one.replace("http", "ritornello", 1) for one in urls)


@contextlib.contextmanager
def closing_clients():
    """The transport's clients live as long as the process, and would keep calling a test's node."""
    from kombu import pools

    from ritornello.celery.broker import _client

    before = set(process.cores)
    try:
        yield
    finally:
        pools.reset()
        _client.cache_clear()
        for core in process.cores - before:
            if core.is_open:
                core.close().result()
                core.stop()


@pytest.fixture
def make_app():
    from celery import Celery

    def make(url: str, **settings):
        app = Celery(broker=url, set_as_current=False, fixups=[])
        app.conf.update(settings)
        return app

    with closing_clients():
        yield make


@pytest.fixture
def url(ritornello_server) -> str:
    return broker_url(ritornello_server.url)


@pytest.fixture
def app(url, make_app):
    return make_app(url)


@pytest.fixture
def client(ritornello_sync_client):
    return ritornello_sync_client


class Shop:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.workers: list[subprocess.Popen] = []
        shutil.copy(Path(__file__).with_name("shop.py"), folder)
        (folder / "log").touch()

    @property
    def log(self) -> list[str]:
        return (self.folder / "log").read_text("utf-8").splitlines()

    def wait_for(self, *lines: str) -> None:
        until_sync(lambda: set(lines) <= set(self.log))

    def open_gate(self) -> None:
        (self.folder / "gate").touch()

    def start(self, url: str, pool: str, places: int = 1, **settings) -> subprocess.Popen:
        ready = self.log.count("ready")
        command = [sys.executable, "-m", "celery", "-q", "-A", "shop", "worker", "-P", pool]
        worker = subprocess.Popen(  # noqa: S603
            [*command, "-c", str(places), "-n", f"worker-{len(self.workers)}@shop"],
            cwd=self.folder,
            env={**os.environ, "SHOP_SETTINGS": json.dumps({"broker_url": url, **settings})},
            start_new_session=True,
        )
        self.workers.append(worker)
        until_sync(lambda: self.log.count("ready") > ready)
        return worker

    def kill(self, worker: subprocess.Popen) -> None:
        if worker.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()


@pytest.fixture
def shop(tmp_path):
    found = Shop(tmp_path)
    yield found
    for one in found.workers:
        found.kill(one)

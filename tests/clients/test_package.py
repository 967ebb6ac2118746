"""The TypeScript client works as an installed package, also while one of three nodes is killed."""

import json
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from ritornello.sync import App
from ritornello.testing import Cluster
from ritornello_api.http.openapi import document
from ritornello_api.http.routes import ROUTES
from tests.api.servers import in_a_thread, server
from tests.clients.tools import FOLDER, run
from tests.sdk.docs.pages import ROOT, sections

pytestmark = pytest.mark.clients

SOURCES = ROOT / "sdk" / "typescript"
PROGRAMS = ("caller.ts", "survivor.ts")


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A user's project with the installed package, and its compiled programs."""
    built, project = tmp_path_factory.mktemp("built"), tmp_path_factory.mktemp("project")
    generated = shutil.ignore_patterns("node_modules", "dist", "openapi.ts", "*.tgz")
    shutil.copytree(SOURCES, built, ignore=generated, dirs_exist_ok=True)
    (built / "node_modules").symlink_to(SOURCES / "node_modules")
    (built / "openapi.json").write_bytes(msgspec.json.encode(document(ROUTES)))
    run("env", "OPENAPI=openapi.json", "npm", "pack", cwd=built)
    (project / "package.json").write_text('{"type": "module"}')
    run("npm", "install", "--offline", "--no-audit", *built.glob("*.tgz"), cwd=project)
    blocks = [one for part in sections(SOURCES / "README.md") for one in part.blocks]
    (project / "readme.ts").write_text("".join(one.text for one in blocks if one.language == "ts"))
    for name in PROGRAMS:
        shutil.copy(FOLDER / name, project)
    modules = FOLDER / "node_modules"
    options = ("--strict", "--skipLibCheck", "--module", "nodenext", "--lib", "es2022")
    types = ("--typeRoots", modules / "@types", "--types", "node")
    run(modules / ".bin/tsc", *options, *types, "readme.ts", *PROGRAMS, cwd=project)
    return project


@contextmanager
def working(urls: str) -> Iterator[None]:
    """Run a worker with the functions that the programs call."""
    app = App(urls)

    @app.function
    def dispatch(address: str) -> dict[str, str]:
        app.receive("paid")
        return {"label": app.step("label for {}".format, address)}

    @app.function
    def collect(number: int) -> list[object]:
        """Returns all messages until the last one."""
        return [number, *iter(lambda: app.receive("part"), "last")]

    @app.function(attempts=1)
    def divide(by: int) -> float | None:
        return None if by == 1 else app.step(lambda: 1 / by)

    @app.function(undo=True)
    def book(room: str) -> object:
        return app.ask(f"Book {room}?")

    worker = app.worker()
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()


def test_calls_do_what_they_say(project: Path, tmp_path: Path) -> None:
    with in_a_thread(server(tmp_path)) as node, working(node.url):
        run("node", project / "caller.js", node.url)
        shown = run("env", f"RITORNELLO_URL={node.url}", "node", project / "readme.js")
    assert shown == "label for 1 Main\n"


def test_each_call_is_done_once_while_the_leader_is_killed(project: Path, tmp_path: Path) -> None:
    with Cluster(3, directory=tmp_path) as cluster, working(",".join(cluster.urls)):
        command = ["node", project / "survivor.js", *cluster.urls]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, **pipes) as program:  # noqa: S603
            try:
                assert program.stdout.readline() == "busy\n"
                cluster.kill(cluster.leader())
                told, _ = program.communicate(timeout=300)  # it ends soon after its input
            finally:
                program.kill()
        assert program.returncode == 0
        with cluster.sync_client() as client:
            assert sorted(one.id for one in client.list("collect")) == sorted(json.loads(told))

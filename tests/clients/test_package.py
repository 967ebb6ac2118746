"""The TypeScript client works as an installed package, also while one of three nodes is killed."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ritornello.sync import App
from ritornello.testing import Cluster
from tests.api.servers import in_a_thread, server
from tests.clients.tools import FOLDER, SOURCES, compile_in, project_with_package, run
from tests.sdk.docs.pages import sections
from tests.sdk.functions.working import in_background

pytestmark = pytest.mark.needs("npm")

PROGRAMS = ("caller.ts", "survivor.ts")


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A user's project with the installed package, and its compiled programs."""
    project = project_with_package(tmp_path_factory)
    blocks = [one for part in sections(SOURCES / "README.md") for one in part.blocks]
    (project / "readme.ts").write_text(next(one.text for one in blocks if one.language == "ts"))
    compile_in(project, project / "readme.ts", *(FOLDER / name for name in PROGRAMS))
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

    @app.function(max_attempts=1)
    def divide(by: int) -> float | None:
        return None if by == 1 else app.step(lambda: 1 / by)

    @app.function
    def book(room: str) -> object:
        return app.ask(f"Book {room}?")

    @app.function
    def greet(name: str, end: str = ".") -> str:
        return name + end

    @app.function
    def power(exponent: int) -> dict[str, int]:
        return {"id": app.step(lambda: 2**exponent + 1)}

    @app.function(every="1d")
    def report() -> None:
        pass

    with in_background(app.worker()):
        yield


def test_calls_do_what_they_say(project: Path, tmp_path: Path) -> None:
    with in_a_thread(server(tmp_path)) as node, working(node.url):
        run("node", project / "caller.js", node.url)
        shown = run("env", f"RITORNELLO_URL={node.url}", "node", project / "readme.js")
    assert shown == "label for 1 Main\n"


def test_a_commonjs_project_can_import_it(project: Path) -> None:
    (project / "common.cts").write_text(
        'import { Client } from "ritornello";\n'
        'console.log(new Client({ urls: "127.0.0.1:1" }).run("4").id);\n'
    )
    compile_in(project, project / "common.cts", module="node16")
    assert run("node", "--no-experimental-require-module", project / "common.cjs") == "4\n"


def test_import_and_require_give_the_same_classes(project: Path) -> None:
    program = """
        import assert from "node:assert/strict";
        import { createRequire } from "node:module";
        import * as imported from "ritornello";
        const required = createRequire(import.meta.url)("ritornello");
        for (const name of Object.keys(required)) assert.equal(imported[name], required[name]);
        console.log(Object.keys(required).sort().join());
    """
    (project / "both.mjs").write_text(program)
    assert run("node", project / "both.mjs") == "Client,Later,NoResultError,Park,RitornelloError\n"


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

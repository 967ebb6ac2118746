"""Fetches the tests of Celery and kombu, and runs them with a broker.

A test's name is its project and its name in pytest, without the folder: `celery/test_x.py::test_y`.
"""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import mkdtemp

from ritornello.testing.ports import free_ports
from tests.support.archives import ROOT, unpack
from tests.support.waiting import until_sync
from tests.upstream.exceptions import LEFT_OUT

LOGS = ROOT / ".test-release/upstream"

_HERE = Path(__file__).parent
_FOLDER = "t/integration"
# kombu's other files are each for one other broker.
_FILES = {"celery": _FOLDER, "kombu": f"{_FOLDER}/test_common.py"}
_PACKAGES = ("psutil==7.2.2", "redis==8.2.1")  # the others are among our own tools
_PYTEST = (sys.executable, "-m", "pytest", "-ppytest_timeout", "-pcelery.contrib.pytest")
# Some of their tests expect that an earlier test has started it.
_NEED_A_WORKER = ("test_canvas.py", "test_tasks.py")
_SHARD_S = 1200


def fetch(root: Path) -> None:
    _pip("download", "--no-binary=celery,kombu", f"--dest={root}", f"-r{_HERE / 'sources.txt'}")
    _pip("install", f"--target={root / 'packages'}", *_PACKAGES)
    for project in _FILES:
        (archive,) = root.glob(f"{project}-*.tar.gz")
        unpack(archive, root)
        (root / archive.name.removesuffix(".tar.gz")).rename(root / project)
    _fix_race(root / "celery" / _FOLDER / "test_tasks.py")
    shutil.copy(_HERE / "kombu_cases.py", root / "kombu" / _FILES["kombu"])
    # This also reaches the workers that tests start.
    (root / "packages/sitecustomize.py").write_text("import ritornello.celery\n")


def _fix_race(file: Path) -> None:
    """One test resets its flag after it has sent the task, when the worker may have set it.

    Our worker gets a task in the commit that its sender waits for, so it usually wins that race.
    """
    send = "        res = non_replaced_task.delay()\n"
    reset = "        assertion_result = False\n"
    source = file.read_text("utf-8")
    if source.count(send + reset) != 1:
        sys.exit(f"{file.name} has changed: update or remove _fix_race in {__file__}.")
    file.write_text(source.replace(send + reset, reset + send), "utf-8")


def _pip(*arguments: str) -> None:
    subprocess.check_call([sys.executable, "-m", "pip", *arguments, "--quiet", "--no-deps"])  # noqa: S603


def _environment(root: Path, **more: str) -> dict[str, str]:
    """Tests inherit no variables, because one such as CELERY_BROKER_URL can name a real server."""
    folders = [*(root / one for one in (*_FILES, "packages")), ROOT]
    return {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}",
        "PYTHONPATH": os.pathsep.join(map(str, folders)),
        "PYTHONHASHSEED": "1",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "WORKER_LOGLEVEL": "INFO",  # some tests read the log
        **more,
    }


def _path_of(root: Path, name: str) -> Path:
    return root / name.replace("/", f"/{_FOLDER}/", 1)


def collect(root: Path) -> list[str]:
    """The names of all tests. A file that is left out is not imported, and stands for its tests."""
    found = [one for one in LEFT_OUT if _path_of(root, one).is_file()]
    ignored = [f"--ignore={_path_of(root, one)}" for one in found]
    for project, files in _FILES.items():
        done = subprocess.run(  # noqa: S603
            [*_PYTEST, "--collect-only", "--quiet", "--disable-warnings", *ignored, files],
            cwd=root / project,
            env=_environment(root, TEST_BROKER="memory://"),
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
        if done.returncode:
            sys.exit(f"{done.stdout}Cannot collect the tests of {project}.")
        lines = done.stdout.splitlines()
        found += [one.replace(_FOLDER, project, 1) for one in lines if one.startswith(_FOLDER)]
    return found


@contextlib.contextmanager
def _process(command: list[str], **options) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(command, **options) as process:  # noqa: S603
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def _redis(folder: Path) -> Iterator[int]:
    (port,) = free_ports(1)

    def listens() -> bool:
        with socket.socket() as one:
            return one.connect_ex(("127.0.0.1", port)) == 0

    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with _process(command, cwd=folder, stdout=subprocess.DEVNULL):
        until_sync(listens)
        yield port


def run(root: Path, node: str | None, tests: list[str]) -> dict[str, str]:
    """Run tests of one file, with a Redis and a prefix of their own. Returns their results.

    Redis has the results of tasks. Without the URL of a node, it is the broker too.
    """
    project = tests[0].partition("/")[0]
    cases = [one.replace(project, _FOLDER, 1) for one in tests]
    folder = Path(mkdtemp(prefix="ritornello-" if node else "redis-", dir=root))
    order, results, log = folder / "order", folder / "results", LOGS / f"{folder.name}.log"
    order.write_text(json.dumps({"today": str(ROOT), "tests": cases, "results": str(results)}))
    file = cases[0].partition("::")[0]
    command = [*_PYTEST, "-ptests.upstream.plugin", "-v", "--tb=short", file]
    if file.endswith(_NEED_A_WORKER):
        command.append("--override-ini=usefixtures=celery_session_worker")
    with _redis(folder) as port, log.open("w") as output:
        redis = f"redis://127.0.0.1:{port}"
        environment = _environment(
            root,
            UPSTREAM_ORDER=str(order),
            REDIS_HOST="127.0.0.1",
            REDIS_PORT=str(port),
            TEST_BACKEND=redis,
            TEST_BROKER=f"{node}/{folder.name}" if node else redis,
            TMPDIR=str(folder),
        )
        options = {"cwd": root / project, "env": environment, "stdout": output, "stderr": output}
        with _process(command, **options) as pytest, contextlib.suppress(subprocess.TimeoutExpired):
            pytest.wait(_SHARD_S)
    noted = json.loads(results.read_text()) if results.exists() else {}
    found = {test: noted.get(case, "failed") for test, case in zip(tests, cases, strict=True)}
    for test in tests:
        if found[test] == "failed":
            print(f"  {test} has failed: {log.relative_to(ROOT)}", flush=True)  # noqa: T201
    return found

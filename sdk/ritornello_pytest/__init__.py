"""The pytest plugin with the fixtures of `ritornello.testing`.

pytest loads the plugin in every project of an environment. So the plugin adds no markers or
settings and only one option, and imports `ritornello` only when a fixture is used. For the same
reason, the plugin is a separate package, and must work with pytest 6 and pluggy 0.
"""

import sys
import warnings
from collections.abc import Callable, Generator, Iterator
from itertools import filterfalse, product
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    import pluggy

    import ritornello.sync
    from ritornello.testing import Cluster, LocalServer

_CLUSTERS = "ritornello_clusters"  # attribute of a test item, with its clusters
_SERVER = "ritornello_local_server"  # attribute of a test item, with its in-memory server
_UNSEEN = "{} {}s that the test has not looked at"  # the title in reports
_STATES = ("parked", "failing")
_LOOKS = {"run": "run.status()", "session": "client.get(id).phase"}
_UNSEEN_MAX = 10  # lines for each test
_TO_ACCEPT = 'To accept this, use pytest\'s warning filter "ignore::ritornello.DeterminismWarning".'


def pytest_addoption(parser: "pytest.Parser") -> None:
    parser.getgroup("ritornello").addoption(
        "--ritornello-kill",
        action="store_true",
        help="kill durable functions after each step, to test that they resume",
    )


@pytest.fixture
def ritornello_server(request: "pytest.FixtureRequest") -> "Iterator[LocalServer]":
    """A new in-memory server for each test, with a controllable clock and fault injection.

    `run(app)` runs the handlers and functions of your app. `client()` and `sync_client()` create
    clients.
    """
    from ritornello.functions.log import test_urls  # noqa: PLC0415 - only if it is used
    from ritornello.testing.found import ServerMissing  # noqa: PLC0415
    from ritornello.testing.local import LocalServer  # noqa: PLC0415

    try:
        local_server = LocalServer(kill_functions=request.config.getoption("--ritornello-kill"))
    except ServerMissing as error:
        pytest.fail(str(error), pytrace=False)

    vars(request.node)[_SERVER] = local_server
    with local_server as server:
        if "ritornello_cluster" not in request.fixturenames:  # such a test has other servers too
            test_urls.add(server.url)
        yield server
        test_urls.clear()


@pytest.fixture
def ritornello_sync_client(
    ritornello_server: "LocalServer",
) -> "Iterator[ritornello.sync.Client]":
    """A client for `ritornello_server`, for tests without an event loop.

    Create work with `new("ship", "1 Main Street", after=0)`.
    """
    with ritornello_server.sync_client() as client:
        yield client


@pytest.fixture
def ritornello_cluster(
    request: "pytest.FixtureRequest", tmp_path_factory: "pytest.TempPathFactory"
) -> "Iterator[Callable[..., Cluster]]":
    """A function that starts a cluster of real servers: `ritornello_cluster(3)` has three nodes.

    The servers are stopped after the test.
    """
    from ritornello.testing.cluster import Cluster  # noqa: PLC0415 - only if it is used
    from ritornello.testing.found import ServerMissing  # noqa: PLC0415

    # `pytest_runtest_makereport` shows the logs of a failed test before the clusters are stopped.
    started: list[Cluster] = vars(request.node).setdefault(_CLUSTERS, [])

    def start(nodes: int = 3, *, flags: tuple[str, ...] = ()) -> Cluster:
        directory = tmp_path_factory.mktemp("cluster")
        try:
            cluster = Cluster(nodes, directory=directory, flags=flags)
        except ServerMissing as error:
            pytest.fail(str(error), pytrace=False)
        started.append(cluster)
        cluster.start()
        return cluster

    try:
        yield start
    finally:
        for cluster in started:
            cluster.stop()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: "pytest.CallInfo[None]"
) -> "Generator[None, pluggy.Result[pytest.TestReport]]":
    """Hide the client's frames in tracebacks, and add warnings, failed work and the nodes' logs."""
    if call.excinfo is not None and "ritornello.errors" in sys.modules:
        from ritornello.errors import RitornelloError  # noqa: PLC0415 - only if it is used
        from ritornello.workers.tracebacks import hide_ours  # noqa: PLC0415

        if isinstance(call.excinfo.value, RitornelloError):
            hide_ours(call.excinfo.value)

    report = (yield).get_result()
    _add_warnings(item, report)

    if call.when == "call" and _SERVER in vars(item):
        server = vars(item).pop(_SERVER)
        _add_unseen(report, "parked", server._unseen_parked)
        _add_unseen(report, "failing", server._unseen_failing)

    if report.failed:
        for number, cluster in enumerate(vars(item).get(_CLUSTERS, ())):
            for name, log in cluster.logs.items():
                if log:
                    report.sections.append((f"log of {name} of cluster {number}", log))


def _add_unseen(report: "pytest.TestReport", state: str, find: Callable[[], list[str]]) -> None:
    try:
        all_lines = find()
    except Exception as error:  # noqa: BLE001 - a test's mocks must not end the whole session
        all_lines = [f"cannot list them: {error!r}"]

    sessions = [line for line in all_lines if line.startswith("session ")]
    runs = [line for line in all_lines if not line.startswith("session ")]
    for noun, lines in (("session", sessions), ("run", runs)):
        if len(lines) > _UNSEEN_MAX:
            lines[_UNSEEN_MAX:] = [f"and {len(lines) - _UNSEEN_MAX:,} more"]
        if lines:
            report.sections.append((_UNSEEN.format(state, noun), "\n".join(lines)))


def _add_warnings(item: pytest.Item, report: "pytest.TestReport") -> None:
    """Fail a test with its determinism warnings, and show the others in pytest's summary."""
    shown = getattr(sys.modules.get("ritornello.functions.log"), "shown", [])
    pending = [shown.pop(0) for _ in range(len(shown))]  # a worker's thread may add more
    pending = [*filterfalse(_is_ignored, pending)]
    is_wrong = any(issubclass(warning.category, RuntimeWarning) for warning in pending)
    if is_wrong and report.passed:
        lines = [f"{warning.filename}:{warning.lineno}: {warning.message}" for warning in pending]
        report.outcome = "failed"
        report.longrepr = "\n".join([*lines, _TO_ACCEPT])
        return

    for warning in pending:
        fields = {
            "warning_message": warning,
            "when": "runtest",
            "nodeid": item.nodeid,
            "location": None,
        }
        item.ihook.pytest_warning_recorded.call_historic(kwargs=fields)


def _is_ignored(warning: warnings.WarningMessage) -> bool:
    """Whether a filter of the test ignores a warning. A filter `error` must not fail the test."""
    with warnings.catch_warnings(record=True) as passed:
        try:
            warnings.warn_explicit(
                warning.message, warning.category, warning.filename, warning.lineno
            )
        except warning.category:
            return False
    return not passed


def pytest_terminal_summary(terminalreporter: "pytest.TerminalReporter") -> None:
    """List failed work. A warning would fail a test that expects it, under `-W error`."""
    for state, noun in product(_STATES, _LOOKS):
        _list_unseen(terminalreporter, _UNSEEN.format(state, noun), _LOOKS[noun])


def _list_unseen(terminalreporter: "pytest.TerminalReporter", heading: str, look: str) -> None:
    unseen = [
        (report.nodeid, text)
        for reports in terminalreporter.stats.values()
        for report in reports
        if getattr(report, "when", None) == "call"
        for title, text in getattr(report, "sections", ())
        if title == heading
    ]
    if unseen:
        terminalreporter.section(heading, yellow=True)
        for test, text in unseen:
            terminalreporter.line("\n  ".join([test, *text.splitlines()]))
        terminalreporter.line(f"If a test expects this, let it check `{look}`.")

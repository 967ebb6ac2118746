"""The worker of the TypeScript client handles jobs on real nodes."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from ritornello import SessionView
from ritornello.errors import SessionNotFound
from ritornello.sync import Client
from ritornello.testing import Cluster
from tests.clients.tools import FOLDER, SOURCES, compile_in, project_with_package
from tests.sdk.docs.pages import sections
from tests.support.waiting import PATIENCE_S, until_sync

pytestmark = pytest.mark.needs("npm")


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    project = project_with_package(tmp_path_factory)
    blocks = [one for part in sections(SOURCES / "README.md") for one in part.blocks]
    (project / "readme.ts").write_text(next(one.text for one in blocks if ".work<" in one.text))
    compile_in(project, project / "readme.ts", FOLDER / "handler.ts")
    return project


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(1, directory=tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.sync_client() as connected:
        yield connected


class Worker:
    """A process of handler.ts."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def line(self) -> str:
        return self._process.stdout.readline().strip()

    def tell(self, command: str) -> None:
        print(command, file=self._process.stdin, flush=True)

    def stop(self) -> list[str]:
        """Stop it gracefully, and return its remaining output."""
        self.tell("stop")
        self._process.wait(PATIENCE_S)
        assert self._process.returncode == 0
        return self._process.stdout.read().splitlines()


@contextmanager
def working(project: Path, urls: list[str], theme: str, **options: Any) -> Iterator[Worker]:
    command = ["node", project / "handler.js", ",".join(urls), theme, json.dumps(options)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as process:  # noqa: S603
        try:
            yield Worker(process)
        finally:
            process.kill()


def enqueue(client: Client, theme: str, do: str, key: str | None = None, **order: Any) -> str:
    return client.new(theme, json.dumps({"do": do, **order}), key=key, after=0).id


def ended(client: Client, id: str) -> SessionView:
    return client.get(id, wait=PATIENCE_S)


def test_returning_means_done(project: Path, cluster: Cluster, client: Client) -> None:
    plain = enqueue(client, "done", "return")
    keyed = enqueue(client, "done", "return", key="order-1")
    valued = enqueue(client, "done", "return", value={"label": "é"})
    with working(project, cluster.urls, "done") as worker:
        assert json.loads(ended(client, valued).data) == {"label": "é"}
        assert (ended(client, keyed).phase, ended(client, keyed).data) == ("done", b"null")
        with pytest.raises(SessionNotFound):
            client.get(plain)
        assert client.theme("done").policy.max_attempts == 20
        assert worker.stop() == [f"start {id}" for id in (plain, keyed, valued)]


def test_failures_are_retried_and_parked(project: Path, cluster: Cluster, client: Client) -> None:
    with_message = enqueue(client, "bad", "return")
    client.send(with_message, "said", "hello")
    twice = enqueue(client, "bad", "return", key="twice")
    client.new("bad", '{"do": "park"}', key="twice", after=0, on_conflict="bring_forward")
    not_json = "invalid payload: it is not JSON in UTF-8"
    rounded = "invalid payload: JavaScript rounds integers from 2^53 on; send them as text"
    expected = {
        enqueue(client, "bad", "fail without a name"): (2, "Error"),
        enqueue(client, "bad", "fail unreadably"): (2, "Error"),
        enqueue(client, "bad", "fail"): (2, "RangeError"),
        enqueue(client, "bad", "park"): (1, "no such street"),
        enqueue(client, "bad", "return a map"): (1, "its result is not JSON"),
        enqueue(client, "bad", "return bytes"): (1, "its result is not JSON"),
        enqueue(client, "bad", "park with half an emoji"): (1, "ab\N{REPLACEMENT CHARACTER}"),
        enqueue(client, "bad", "return", value=[{"id": 1234567890123456789}]): (1, rounded),
        enqueue(client, "bad", "return", value=-(2**53)): (1, rounded),
        client.new("bad", '"é"'.encode("cp1252"), after=0).id: (1, not_json),
        twice: (1, "unread payload: a second one was appended, which this worker cannot read"),
        client.new("bad", "plain text", after=0).id: (1, not_json),
        with_message: (1, "it has messages, which this worker cannot receive"),
    }
    with working(project, cluster.urls, "bad", max_attempts=2, repeat_ms=0, concurrency=3):
        for id, (attempts, reason) in expected.items():
            job = ended(client, id)
            assert (job.phase, job.attempts, job.history[0].reason) == ("parked", attempts, reason)


def test_safe_numbers_arrive(project: Path, cluster: Cluster, client: Client) -> None:
    value = [2**53 - 1, 1e300, 0.12345678901234566, "1234567890123456789"]
    id = enqueue(client, "numbers", "return", value=value)
    with working(project, cluster.urls, "numbers"):
        assert json.loads(ended(client, id).data) == value


@pytest.mark.parametrize("size", [2**20, 2**26])
def test_a_result_that_is_too_large_parks_its_job_at_once(
    project: Path, cluster: Cluster, client: Client, size: int
) -> None:
    id = enqueue(client, f"large-{size}", "return letters", value=size)
    with working(project, cluster.urls, f"large-{size}"):
        job = ended(client, id)
    assert (job.phase, job.attempts) == ("parked", 1)
    assert re.fullmatch(r"its verdict was refused: .* \d{7,}.*", job.history[0].reason)


@pytest.mark.parametrize("max_attempts", [2, 4])
def test_a_job_that_kills_its_worker_parks_only_itself(
    project: Path, cluster: Cluster, client: Client, max_attempts: int
) -> None:
    theme = f"poison-{max_attempts}"
    killer = enqueue(client, theme, "exit", ms=300)
    others = [enqueue(client, theme, "return", value=1, ms=1000) for _ in range(3)]
    options = {"concurrency": 4, "max_attempts": max_attempts, "lease_ms": 3000, "repeat_ms": 0}
    lines = []
    for _ in range(max_attempts):
        with working(project, cluster.urls, theme, **options) as worker:
            lines += iter(worker.line, "")  # until it has died
    with working(project, cluster.urls, theme, **options) as worker:
        assert [ended(client, id).phase for id in (killer, *others)] == ["parked", *["done"] * 3]
        lines += worker.stop()
    assert all(lines.count(f"start {id}") <= 3 for id in others)


def test_a_message_that_arrives_during_a_job_is_not_deleted(
    project: Path, cluster: Cluster, client: Client
) -> None:
    id = enqueue(client, "late", "wait for a line", key="ada")
    with working(project, cluster.urls, "late", lease_ms=5000) as worker:
        assert worker.line() == f"start {id}"
        client.send(("late", "ada"), "said", "hello", start="{}")
        # The worker sees the message when it looks for a cancel, between two renewals.
        first_deadline_ms = client.get(id).deadline_ms
        until_sync(lambda: client.get(id).deadline_ms > first_deadline_ms + 1500)
        worker.tell("shipped")
        assert ended(client, id).phase == "done"
        assert [message.data for message in client.get(("late", "ada")).messages] == [b"hello"]


def test_a_result_outlasts_an_outage_within_its_lease(
    project: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    options = {"lease_ms": 300_000, "max_attempts": 1, "timeoutMs": 3000}
    with Cluster(1, directory=tmp_path) as cluster, cluster.sync_client() as client:
        id = enqueue(client, "outage", "wait for a line")
        with working(project, cluster.urls, "outage", **options) as worker:
            assert worker.line() == f"start {id}"
            cluster.kill(0)
            worker.tell("shipped")
            until_sync(lambda: "still waits for its verdict" in capfd.readouterr().err)
            cluster.restart(0)
            assert ended(client, id).data == b'"shipped"'
            assert worker.stop() == []


def test_a_delivery_that_is_lost_on_its_way_is_not_the_last_attempt(
    project: Path, cluster: Cluster, client: Client
) -> None:
    id = enqueue(client, "once", "fail")
    lost = cluster.faults.drop(of="acquire")
    options = {"max_attempts": 1, "lease_ms": 2000, "repeat_ms": 0}
    with working(project, cluster.urls, "once", **options) as worker:
        job = ended(client, id)
        assert worker.stop() == [f"start {id}"]
    assert lost.happened
    assert (job.phase, job.epoch, job.attempts) == ("parked", 2, 1)


def test_later_counts_no_attempt(project: Path, cluster: Cluster, client: Client) -> None:
    id = enqueue(client, "later", "later")
    with working(project, cluster.urls, "later", max_attempts=1):
        job = ended(client, id)
    assert job.data == b'"second call"'
    assert job.history[0].reason == "it continues later: too many requests"
    assert job.updated_ms - job.history[0].last_ms >= 1000


def test_credentials_in_reasons_are_masked(project: Path, cluster: Cluster, client: Client) -> None:
    url = "postgresql://app:hunter2@db/shop"
    padding = "x" * 231  # the limit then cuts the password off from its `@`
    expected = {
        enqueue(client, "masked", "park", value=url): "postgresql://app:***@db/shop",
        enqueue(client, "masked", "park", value=f"{padding} {url}"): f"{padding} …",
        enqueue(client, "masked", "later", value="GET /a?key=hunter2"): (
            "it continues later: GET /a?key=***"
        ),
        enqueue(client, "masked", "park", value="/a?" + "b=1&" * 60): ("/a?" + "b=***&" * 60)[:256],
    }
    with working(project, cluster.urls, "masked"):
        assert {id: ended(client, id).history[0].reason for id in expected} == expected


def test_a_job_outlasts_its_lease_and_a_stop(
    project: Path, cluster: Cluster, client: Client
) -> None:
    id = enqueue(client, "long", "wait for a line")
    waiting = enqueue(client, "long", "return")
    with working(project, cluster.urls, "long", lease_ms=5000) as worker:
        assert worker.line() == f"start {id}"
        first_deadline_ms = client.get(id).deadline_ms
        until_sync(lambda: client.get(id).deadline_ms > first_deadline_ms + 6000)
        assert worker.stop() == []
    job = ended(client, id)
    assert (job.data, job.attempts) == (b'"stop"', 1)
    assert client.get(waiting).attempts == 0


def test_a_handler_that_returns_after_losing_its_lease_is_not_done(
    project: Path, tmp_path: Path
) -> None:
    with Cluster(1, directory=tmp_path) as cluster, cluster.sync_client() as client:
        id = enqueue(client, "lost", "return when aborted")
        with working(project, cluster.urls, "lost", lease_ms=2000, max_attempts=1) as worker:
            assert worker.line() == f"start {id}"
            cluster.pause(0)
            assert worker.line() == "aborted: the lease is lost, or the job was removed"
            cluster.go_on(0)
            assert ended(client, id).phase == "parked"


@pytest.mark.parametrize(
    ("force", "reason"),
    [(False, "the job is cancelled"), (True, "the lease is lost, or the job was removed")],
)
def test_a_cancel_aborts_the_handler(
    project: Path, cluster: Cluster, client: Client, force: bool, reason: str
) -> None:
    theme = f"cancel-{force}"
    id = enqueue(client, theme, "return when aborted", key="order-1")
    with working(project, cluster.urls, theme, lease_ms=10_000) as worker:
        assert worker.line() == f"start {id}"
        assert client.cancel(id, force=force) is force
        assert worker.line() == f"aborted: {reason}"
        assert worker.stop() == []
    with pytest.raises(SessionNotFound):
        client.get(id)


def test_a_handler_that_ignores_a_cancel_keeps_its_result(
    project: Path, cluster: Cluster, client: Client
) -> None:
    id = enqueue(client, "unaware", "wait for a line")
    with working(project, cluster.urls, "unaware", lease_ms=5000) as worker:
        assert worker.line() == f"start {id}"
        assert not client.cancel(id)
        # The worker looks for a cancel between two renewals.
        first_deadline_ms = client.get(id).deadline_ms
        until_sync(lambda: client.get(id).deadline_ms > first_deadline_ms + 2500)
        worker.tell("shipped")
        assert ended(client, id).data == b'"shipped"'


def test_no_job_is_lost_when_the_leader_is_killed(project: Path, tmp_path: Path) -> None:
    with Cluster(3, directory=tmp_path) as cluster, cluster.sync_client() as client:
        held = enqueue(client, "busy", "wait for a line")
        ids = [enqueue(client, "busy", "return", value=number, ms=100) for number in range(100)]
        leader = cluster.leader()
        urls = cluster.urls[leader:] + cluster.urls[:leader]  # so the worker must fail over
        with working(project, urls, "busy", concurrency=5, lease_ms=20_000) as worker:
            for _ in range(10):
                worker.line()
            cluster.kill(leader)
            assert [json.loads(ended(client, id).data) for id in ids] == list(range(100))
            worker.stop()
        assert (ended(client, held).data, ended(client, held).attempts) == (b'"stop"', 1)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"max_attempt": 3}, "max_attempt"),
        ({"keep": "1h"}, "number of seconds"),
        ({"concurrency": 0}, "concurrency is 0"),
    ],
)
def test_a_bad_option_ends_the_worker_before_its_first_job(
    project: Path, cluster: Cluster, client: Client, options: dict[str, Any], cause: str
) -> None:
    id = enqueue(client, "options", "return")
    command = ["node", project / "handler.js", cluster.urls[0], "options", json.dumps(options)]
    result = subprocess.run(command, input="", capture_output=True, text=True, check=False)  # noqa: S603
    assert result.returncode == 1
    assert cause in result.stderr
    assert client.get(id).attempts == 0


def test_the_worker_of_the_readme(project: Path, cluster: Cluster, client: Client) -> None:
    url = cluster.urls[0]
    found, missing = (
        client.new("pages", json.dumps({"url": url + path}), after=0).id
        for path in ("/v1/me", "/no")
    )
    environment = {**os.environ, "RITORNELLO_URL": url}
    with subprocess.Popen(["node", project / "readme.js"], env=environment) as program:  # noqa: S603, S607
        try:
            assert json.loads(ended(client, found).data)["length"] > 0
            assert ended(client, missing).history[0].reason == "no such page"
        finally:
            program.terminate()
    assert program.returncode == 0

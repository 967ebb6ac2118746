"""A backup file gets its name only when the backup is complete, checked and durable."""

import asyncio
import os
import sqlite3
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, asynccontextmanager, closing
from pathlib import Path

import pytest
import trustme
from aiohttp import web

from ritornello_api.process.statuses import ExitStatus
from ritornello_cluster import Node
from ritornello_cluster.offline.disk import read_checkpoint
from ritornello_state.operations import New
from tests.api.commands.disks import LONG, OLD, alone, contents, die, names, run
from tests.api.servers import in_a_thread
from tests.support.pipes import piped
from tests.support.web_servers import web_server

pytestmark = pytest.mark.live


Serve = Callable[[web.Request], Awaitable[web.StreamResponse]]

TOKEN = "rit_abc"  # noqa: S105 - not a real one
NOWHERE = ("--url", "https://127.0.0.1:1")


@asynccontextmanager
async def serving(serve: Serve, context: ssl.SSLContext | None) -> AsyncIterator[str]:
    async def answer(request: web.Request) -> web.StreamResponse:
        is_report = request.method == "POST"  # of the finished backup
        return web.Response(status=204) if is_report else await serve(request)

    async with web_server(web.route("*", "/v1/cluster/{name}", answer), context) as port:
        yield f"http{'' if context is None else 's'}://localhost:{port}"


def node(serve: Serve, context: ssl.SSLContext | None = None) -> AbstractContextManager[str]:
    """A fake node, on a loop in another thread, because commands have their own loop."""
    return in_a_thread(serving(serve, context))


def file_server(path: Path) -> Serve:
    async def serve(request: web.Request) -> web.StreamResponse:
        if request.headers.get("Authorization") != f"Bearer {TOKEN}":
            problem = {"code": "unauthenticated"}
            return web.json_response(problem, status=401, content_type="application/problem+json")
        return web.FileResponse(path)

    return serve


def token_file(tmp_path: Path, encoding: str = "utf-8") -> Path:
    path = tmp_path / "token"
    path.write_text(f"{TOKEN}\n", encoding=encoding)
    return path


# From a running node


async def test_a_backup_of_a_running_node(tmp_path: Path, old: Path) -> None:
    output = tmp_path / "backup.db"
    words = ("--token-file", token_file(tmp_path, "utf-8-sig"), "--output", output)
    with node(file_server(old / "state.db")) as url:
        result = await asyncio.to_thread(run, "backup", "--url", url, *words)
    assert result.exit_code == ExitStatus.STOPPED, result.output
    assert result.stdout.startswith(f"{output}: 12 sessions of cluster {OLD} as of entry ")
    assert result.stderr == ""  # progress is only shown on terminals
    assert read_checkpoint(output).machine.session_count == 12
    assert output.stat().st_mode & 0o777 == 0o600
    with closing(sqlite3.connect(output)) as connection:
        assert connection.execute("SELECT count(*) FROM sessions").fetchone() == (12,)
    assert names(tmp_path) == ["backup.db", "old", "token"]


async def test_the_token_may_come_from_a_pipe(tmp_path: Path, old: Path) -> None:
    with node(file_server(old / "state.db")) as url, piped(TOKEN.encode()) as pipe:
        words = ("--token-file", pipe, "--output", tmp_path / "backup.db")
        result = await asyncio.to_thread(run, "backup", "--url", url, *words)
    assert (result.exit_code, result.stderr) == (ExitStatus.STOPPED, "")


async def test_a_private_authority_needs_its_file(tmp_path: Path, old: Path) -> None:
    authority = trustme.CA()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("localhost").configure_cert(context)
    authority.cert_pem.write_to_path(str(tmp_path / "authority.pem"))
    output = tmp_path / "backup.db"
    words: tuple[str | Path, ...] = ("--token-file", token_file(tmp_path), "--output", output)
    with node(file_server(old / "state.db"), context) as url:
        refused = await asyncio.to_thread(run, "backup", "--url", url, *words)
        words += ("--authority-file", tmp_path / "authority.pem")
        taken = await asyncio.to_thread(run, "backup", "--url", url, *words)
    assert refused.exit_code == ExitStatus.UNEXPECTED
    assert f"{url} is not trusted: " in refused.stderr
    assert "certificate verify failed" in refused.stderr
    assert "--authority-file" in refused.stderr
    assert taken.exit_code == ExitStatus.STOPPED, taken.output


async def test_a_refusal_of_the_node_is_shown(tmp_path: Path, old: Path) -> None:
    output = tmp_path / "backup.db"
    with node(file_server(old / "state.db")) as url:
        result = await asyncio.to_thread(run, "backup", "--url", url, "--output", output)
    assert result.exit_code == ExitStatus.UNEXPECTED
    assert "responded with 401 Unauthorized" in result.stderr
    assert "unauthenticated" in result.stderr
    assert not output.exists()


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_node_that_cannot_be_reached_is_reported(tmp_path: Path, scheme: str) -> None:
    url = f"{scheme}://localhost:1"
    result = run("backup", "--url", url, "--output", tmp_path / "backup.db")
    assert result.exit_code == ExitStatus.UNEXPECTED
    assert result.stderr == f"error: cannot connect to {url}: Connection refused\n"
    assert names(tmp_path) == []


async def test_a_node_without_tls_is_reported(tmp_path: Path, old: Path) -> None:
    with node(file_server(old / "state.db")) as url:
        words = ("--url", url.replace("http:", "https:"), "--output", tmp_path / "backup.db")
        result = await asyncio.to_thread(run, "backup", *words)
    assert result.exit_code == ExitStatus.UNEXPECTED
    assert ": [SSL" in result.stderr
    assert " object at " not in result.stderr


async def test_a_token_is_not_sent_to_another_server(tmp_path: Path) -> None:
    async def serve(_request: web.Request) -> web.StreamResponse:
        raise web.HTTPFound("http://127.0.0.1:1/elsewhere")

    words = ("--token-file", token_file(tmp_path), "--output", tmp_path / "backup.db")
    with node(serve) as url:
        result = await asyncio.to_thread(run, "backup", "--url", url, *words)
    assert result.exit_code == ExitStatus.UNEXPECTED
    assert "redirects to 'http://127.0.0.1:1/elsewhere'; use that address" in result.stderr
    assert TOKEN not in result.output


async def test_a_damaged_or_incomplete_backup_is_not_kept(tmp_path: Path, old: Path) -> None:
    content = bytearray(await asyncio.to_thread((old / "state.db").read_bytes))
    content[content.find(b"data-3")] ^= 1

    async def damaged(_request: web.Request) -> web.StreamResponse:
        return web.Response(body=bytes(content))

    async def cut_off(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Length": str(len(content))})
        await response.prepare(request)
        await response.write(bytes(content[:5000]))
        assert request.transport is not None
        request.transport.close()
        return response

    for serve, status in ((damaged, ExitStatus.DISK), (cut_off, ExitStatus.UNEXPECTED)):
        output = tmp_path / "shop[prod].db"  # not a pattern
        with node(serve) as url:
            result = await asyncio.to_thread(run, "backup", "--url", url, "--output", output)
        assert result.exit_code == status, result.output
        assert names(tmp_path) == ["old"]


# From a disk


def test_a_backup_of_the_disk_of_a_stopped_node(tmp_path: Path, old: Path) -> None:
    before = contents(old)
    output = tmp_path / "backup.db"
    result = run("backup", "--data-directory", old, "--output", output)
    assert result.exit_code == ExitStatus.STOPPED, result.output
    was, made = read_checkpoint(old / "state.db"), read_checkpoint(output)
    assert made.machine.digest() == was.machine.digest()
    assert made.summary[:2] == was.summary[:2]
    assert contents(old) == before


def test_force_replaces_only_ordinary_files_silently(tmp_path: Path, old: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("elsewhere")
    for output, status, said in (
        (old / "state.db", 2, "a file of a node"),
        (tmp_path / "pipe", 2, "not a regular file"),
        (tmp_path / "link", 0, "replaces the link"),
    ):
        result = run("backup", "--data-directory", old, "--force", "--output", output)
        assert (result.exit_code, said in result.stderr) == (status, True), result.output


async def test_a_backup_of_a_killed_node_has_all_acknowledged_sessions(tmp_path: Path) -> None:
    directory = tmp_path / "old"
    one = Node(alone(directory, replica=LONG))
    async with one:
        await one.wait_until_ready()
        for number in range(5):
            await one.submit(New(7, b"%d" % number, repeat_after_ms=0))
        die(one)
    output = tmp_path / "backup.db"
    result = run("backup", "--data-directory", directory, "--output", output)
    assert (result.exit_code, result.stderr) == (ExitStatus.STOPPED, "")
    assert read_checkpoint(output).machine.session_count == 5


# Arguments


@pytest.mark.parametrize(
    ("words", "says"),
    [
        ((), "use either --url for a running node"),
        (("--url", "http://x", "--data-directory", "y"), "use either --url for a running node"),
        (("--data-directory", "y", "--token-file", __file__), "require --url"),
        (("--url", "http://x", "--authority-file", __file__), "requires https, but --url is"),
        (("--url", "127.0.0.1:1"), "write http://127.0.0.1:1 or https://127.0.0.1:1"),
        (("--url", "ftp://x"), "--url ftp://x is invalid; write a URL like http://127.0.0.1:7601"),
        (("--url", "http://"), "--url http:// is invalid"),
        (("--url", "http://[::1"), "--url http://[::1 is invalid"),
        (("--url", "http://x:99999"), "--url http://x:99999 is invalid"),
        ((*NOWHERE, "--token-file", "gone"), "'gone' does not exist"),
        ((*NOWHERE, "--authority-file", "gone"), "'gone' does not exist"),
        ((*NOWHERE, "--authority-file", __file__), "has no PEM certificate"),
        ((*NOWHERE, "--token-file", __file__), "must contain a token and nothing else"),
        ((*NOWHERE, "--token-file", os.devnull), "must contain a token and nothing else"),
    ],
)
def test_invalid_arguments_are_refused(tmp_path: Path, words: tuple[str, ...], says: str) -> None:
    result = run("backup", *words, "--output", tmp_path / "backup.db")
    assert result.exit_code == ExitStatus.SETTINGS
    assert says in result.stderr
    assert names(tmp_path) == []


def test_an_existing_file_is_kept_unless_forced(tmp_path: Path, old: Path) -> None:
    output = tmp_path / "backup.db"
    output.write_text("precious", encoding="utf-8")
    words = ("backup", "--data-directory", old, "--output", output)
    assert run(*words).exit_code == ExitStatus.SETTINGS
    assert output.read_text(encoding="utf-8") == "precious"
    assert run(*words, "--force").exit_code == ExitStatus.STOPPED
    assert read_checkpoint(output).machine.session_count == 12


@pytest.mark.parametrize("name", ["gone", "file"])
def test_a_directory_that_cannot_be_written_is_named(tmp_path: Path, old: Path, name: str) -> None:
    (tmp_path / "file").touch()
    words = ("--data-directory", old, "--output", tmp_path / name / "backup.db")
    result = run("backup", *words)
    assert result.exit_code == ExitStatus.SETTINGS
    assert f"cannot write files in {tmp_path / name}; choose another --output" in result.stderr
    assert names(tmp_path) == ["file", "old"]

"""Troubles of stores that a real S3 server on this machine does not show."""

import asyncio
import errno
import os
import shutil
import socket
import stat
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

import ritornello
import ritornello.sync
from ritornello import Cleaned
from ritornello.errors import LargeValueMissing
from ritornello.functions.backend import stores
from tests.sdk.functions.s3_server import use
from tests.sdk.functions.working import working

pytestmark = pytest.mark.live


LARGE = "é" * 600_000
NAME = "a" * 64


@pytest.fixture
def place(tmp_path):
    return tmp_path


@pytest.fixture
def shop(ritornello_server, place):
    app = ritornello.sync.App(ritornello_server.url, large_values=place)

    @app.function
    def export(_: str) -> None:
        pass

    yield app, export
    asyncio.run(app._opened()).close()


@pytest.mark.parametrize(
    ("is_folder", "code", "works"),
    [(True, errno.EINVAL, True), (True, errno.EIO, False), (False, errno.EINVAL, False)],
)
def test_a_write_needs_no_sync_of_folders_but_reports_other_errors(
    shop, tmp_path, monkeypatch, is_folder, code, works
) -> None:
    _, export = shop

    def fsync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode) == is_folder:
            raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fsync)
        if works:
            export.start(LARGE)
        else:
            with pytest.raises(OSError, match=os.strerror(code)):
                export.start(LARGE)
    files = [one for one in tmp_path.rglob("*") if one.is_file()]
    assert len(files) == is_folder + works  # the marker, and then the value


def test_a_program_warns_if_its_store_has_vanished(shop, place, caplog) -> None:
    _, export = shop
    place.rmdir()  # a new store is no loss
    export.start(LARGE)
    export.start(LARGE)
    assert "has vanished" not in caplog.text

    shutil.rmtree(place)
    export.start(LARGE)
    export.start(LARGE)
    assert caplog.text.count(f"{place} has vanished") == 1


def test_a_clean_up_deletes_what_a_killed_writer_left(shop, tmp_path) -> None:
    app, _ = shop
    for name, hours in {".writing-killed": 25, ".writing-busy": 23, ".not-ours": 25}.items():
        folder = tmp_path / "export" / name
        folder.mkdir(parents=True)
        (folder / "value").write_text("half")
        os.utime(folder, (time.time() - hours * 3600,) * 2)
    assert app.clean_large_values(keep=0) == Cleaned(used=0, unused=0, deleted=0)
    assert {one.name for one in tmp_path.glob("export/*")} == {".writing-busy", ".not-ours"}


@pytest.mark.parametrize(
    ("owner", "call"), [(Path, "stat"), (os, "utime"), (Path, "replace"), (Path, "unlink")]
)
def test_another_clean_up_may_come_first_at_any_point(
    shop, tmp_path, monkeypatch, owner, call
) -> None:
    app, _ = shop
    (tmp_path / "export/unused").mkdir(parents=True)
    for one in (f"export/{NAME}", f"export/unused/{'b' * 64}"):
        (tmp_path / one).touch()
        os.utime(tmp_path / one, (0, 0))
    real, others = getattr(owner, call), []

    def after_another(path, *args, **kwargs):
        if len(Path(path).name) == len(NAME):
            monkeypatch.setattr(owner, call, real)
            others.append(app.clean_large_values())
        return real(path, *args, **kwargs)

    monkeypatch.setattr(owner, call, after_another)
    app.clean_large_values()
    assert others
    assert [one for one in tmp_path.rglob("*") if one.is_file()] == [
        tmp_path / "export/unused" / NAME
    ]


def test_a_clean_up_reports_a_folder_that_it_cannot_read(shop, tmp_path) -> None:
    app, _ = shop
    assert app.clean_large_values() == Cleaned(used=0, unused=0, deleted=0)
    (tmp_path / "export").symlink_to("export")  # rights would not stop root
    with pytest.raises(OSError, match="export"):
        app.clean_large_values()


@contextmanager
def aws_without_the_right_to_list(files: dict[str, bytes]):
    """AWS answers 403 for a missing key then. SeaweedFS answers 404."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_PUT(self) -> None:
            files[self.path] = self.rfile.read(int(self.headers["Content-Length"]))
            self.answer(200, b"")

        def do_GET(self) -> None:
            if self.path in files:
                self.answer(200, files[self.path])
            else:
                self.answer(403, b"<Error><Code>AccessDenied</Code></Error>")

        def answer(self, status: int, body: bytes) -> None:
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


async def test_a_value_is_found_aside_if_s3_forbids_missing_keys(
    ritornello_server, monkeypatch, caplog
) -> None:
    files: dict[str, bytes] = {}
    app = ritornello.App(ritornello_server.url, large_values="s3://shop")

    @app.function
    async def export() -> str:
        return LARGE

    with aws_without_the_right_to_list(files) as url:
        use(monkeypatch, url, "worker")
        async with working(app):
            run = await export.start()
            await run.result()
        path, data = files.popitem()
        files[path.replace("/export/", "/export/unused/")] = data
        assert await run.result() == LARGE
        files.clear()
        with pytest.raises(LargeValueMissing):
            await run.result()
    assert caplog.text.count("s3:ListBucket") == 1


@pytest.mark.parametrize("place", ["s3://shop"])
@pytest.mark.parametrize(("setting", "attempts"), [(None, 3), ("1", 1)])
def test_a_call_to_a_silent_s3_server_ends(shop, monkeypatch, setting, attempts) -> None:
    app, _ = shop
    monkeypatch.setattr(stores, "SILENCE_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        use(monkeypatch, f"http://127.0.0.1:{silent.getsockname()[1]}", "worker")
        if setting:
            monkeypatch.setenv("AWS_MAX_ATTEMPTS", setting)
        with pytest.raises(Exception, match="Read timeout") as caught:
            app.clean_large_values()
        assert "read timeout=0.05" in str(caught.value.kwargs["error"])
        silent.setblocking(False)  # noqa: FBT003
        for _ in range(attempts):
            silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()

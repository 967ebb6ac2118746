"""Files that change while a server runs."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from ritornello_api.security import FileWatch, Watched
from ritornello_api.security.errors import FileError
from ritornello_api.security.files import FILE_BYTES_MAX
from tests.api.security.files import swap
from tests.support.waiting import until


def words(*paths: Path) -> Watched[list[str]]:
    def load(contents: tuple[bytes, ...]) -> list[str]:
        if b"bad" in contents:
            raise FileError(str(paths[0]), "it is bad")
        return [content.decode() for content in contents]

    return Watched("words", paths, load, private=paths[0])


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "words"
    swap(path, "one")
    return path


def test_a_change_is_seen_even_if_time_and_size_are_the_same(path: Path) -> None:
    watched = words(path)
    before = path.stat()
    path.write_text("two")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert watched.check()
    assert watched.value == ["two"]
    assert not watched.check()
    assert watched.reloads == 1


def test_text_that_moves_to_the_next_file_is_a_change(tmp_path: Path) -> None:
    first, second = tmp_path / "1", tmp_path / "2"
    swap(first, "ab")
    swap(second, "")
    watched = words(first, second)
    swap(first, "a")
    swap(second, "b")
    assert watched.check()
    assert watched.value == ["a", "b"]


def test_a_problem_is_logged_once_and_ends_when_the_file_is_valid(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    watched = words(path)
    for content, problem in [("bad", "it is bad"), (None, "No such file"), ("bad", "it is bad")]:
        path.unlink()
        if content:
            swap(path, content)
        watched.check()
        watched.check()
        assert problem in watched.problem
        assert watched.value == ["one"]
        path.touch()
    assert watched.reload_failures == 3
    assert caplog.text.count("the previous ones stay") == 3
    swap(path, "one")  # unchanged, so there is nothing to reload
    assert not watched.check()
    assert watched.problem == ""
    swap(path, "bad")
    watched.check()
    assert watched.reload_failures == 4
    swap(path, "two")
    assert watched.check()
    assert (watched.problem, watched.value) == ("", ["two"])


def test_refused_content_is_not_loaded_again(path: Path) -> None:
    tries = 0

    def load(contents: tuple[bytes, ...]) -> bytes:
        nonlocal tries
        tries += 1
        if contents == (b"bad",):
            raise FileError("x", "bad")
        return contents[0]

    watched = Watched("words", (path,), load, private=path)
    swap(path, "bad")
    for _ in range(5):
        watched.check()
    assert tries == 2


@pytest.mark.parametrize("kind", ["missing", "directory", "pipe", "large"])
def test_only_small_regular_files_are_accepted(tmp_path: Path, kind: str) -> None:
    path = tmp_path / kind
    match kind:
        case "directory":
            path.mkdir()
        case "pipe":
            os.mkfifo(path)  # without a writer, so a blocking read would never end
        case "large":
            path.write_bytes(b"x" * (FILE_BYTES_MAX + 1))
        case _:
            pass
    open_files = len(list(Path("/dev/fd").iterdir()))
    with pytest.raises(FileError, match=kind):
        words(path)
    assert len(list(Path("/dev/fd").iterdir())) <= open_files


def test_a_link_that_changes_is_followed(tmp_path: Path) -> None:
    """Kubernetes replaces secrets like this."""
    for name in ("v1", "v2"):
        (tmp_path / name).mkdir()
        swap(tmp_path / name / "words", name)
    link = tmp_path / "data"
    link.symlink_to("v1")
    watched = words(link / "words")
    (tmp_path / "new").symlink_to("v2")
    (tmp_path / "new").replace(link)
    assert watched.check()
    assert watched.value == ["v2"]


def test_a_file_that_others_can_access_causes_one_warning_each_time(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path.chmod(0o640)
    words(path)
    assert not caplog.records
    path.chmod(0o604)
    watched = words(path)
    assert caplog.text.count("chmod o=") == 1
    path.write_text("two")
    watched.check()
    assert caplog.text.count("chmod o=") == 1
    swap(path, "three")
    watched.check()
    path.chmod(0o602)
    path.write_text("four")
    watched.check()
    assert caplog.text.count("chmod o=") == 2


@pytest.mark.live
async def test_a_watch_notices_changes(path: Path) -> None:
    watched = words(path)
    watch = FileWatch(watched, check_ms=10)
    watching = asyncio.create_task(watch.run())
    swap(path, "two")
    await until(lambda: watched.value == ["two"])
    swap(path, "bad")
    await until(lambda: watched.problem != "")
    swap(path, "three")
    await until(lambda: watched.value == ["three"])
    watching.cancel()


@pytest.mark.live
async def test_a_watch_checks_on_request(tmp_path: Path, path: Path) -> None:
    other = tmp_path / "other"
    swap(other, "uno")
    first, second = words(path), words(other)
    watch = FileWatch(first, second, check_ms=3_600_000)
    watching = asyncio.create_task(watch.run())
    swap(path, "two")
    swap(other, "due")
    await watch.check()
    assert (first.value, second.value) == (["two"], ["due"])
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGHUP, watch.reload)
    try:
        for content in ("three", "four"):
            swap(path, content)
            os.kill(os.getpid(), signal.SIGHUP)
            await until(lambda content=content: first.value == [content])  # type: ignore[misc]
    finally:
        loop.remove_signal_handler(signal.SIGHUP)
    watching.cancel()


@pytest.mark.live
async def test_one_request_causes_one_check(path: Path) -> None:
    checks = 0

    class Counted(Watched[bytes]):
        def check(self) -> bool:
            nonlocal checks
            checks += 1
            return super().check()

    watch = FileWatch(
        Counted("words", (path,), lambda contents: contents[0], private=path), check_ms=3_600_000
    )
    watching = asyncio.create_task(watch.run())
    watch.reload()
    await until(lambda: checks > 0)
    for _ in range(10):
        await asyncio.sleep(0.001)
    assert checks == 1
    watching.cancel()


@pytest.mark.live
async def test_a_defect_does_not_end_a_watch(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def load(contents: tuple[bytes, ...]) -> int:
        return int(contents[0], 36) if b"?" not in contents[0] else 1 // 0

    watched = Watched("numbers", (path,), load, private=path)
    watch = FileWatch(watched, check_ms=10)
    watching = asyncio.create_task(watch.run())
    swap(path, "?")
    await until(lambda: "ZeroDivisionError" in caplog.text)
    swap(path, "z")
    await until(lambda: watched.value == 35)
    watching.cancel()

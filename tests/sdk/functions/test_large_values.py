"""Values that are too large for the cluster."""

import asyncio
import re
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from uuid import UUID, uuid4

import pytest

import ritornello
import ritornello.sync
from ritornello import Cleaned
from ritornello.errors import Forbidden, LargeValueMissing, RunParked
from ritornello.testing import LocalServer
from ritornello_api.security.tokens import new_token
from tests.api.security.files import entry
from tests.api.servers import server
from tests.sdk.functions.working import RunToEnd

pytestmark = pytest.mark.live


LARGE = "é" * 600_000  # more than 1 MiB


@dataclass
class Report:
    text: str


async def test_all_values_can_be_large_and_are_cleaned_up(
    ritornello_server: LocalServer, tmp_path: Path
) -> None:
    app = ritornello.App(large_values=tmp_path / "new folder")
    done: list[str] = []

    def render(text: str) -> Report:
        done.append(text[-1])
        return Report(text + "r")

    @app.function(keep="1h")
    async def child(report: Report) -> Report:
        return Report(report.text + "c")

    @app.function(keep="1d")
    async def export(text: str, *, is_first: bool = True) -> Report:
        if is_first:
            app.restart(text + "2", is_first=False)
        both = await asyncio.gather(app.step(render, text), app.receive("more"))
        (run,) = await child.start_many([(Report(both[0].text + both[1]),)])
        return await run.result()

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        running.kill()
        run = await export.start(LARGE, key="a")
        await running.advance(0)
        assert (await client.get(run.id)).size_bytes < 2000
        assert await app.clean_large_values(keep=0) == Cleaned(used=2, unused=1, deleted=0)
        await export.send("a", "more", LARGE)
        assert await run.result() == Report(f"{LARGE}2r{LARGE}c")
        assert done == ["2"]
        assert await app.clean_large_values() == Cleaned(used=2, unused=5, deleted=0)
        await running.advance("2h")
        assert await app.clean_large_values(keep=0) == Cleaned(used=1, unused=1, deleted=5)
        assert (await run.result()).text.endswith("c")


def test_a_test_leaves_the_real_store_alone(ritornello_server: LocalServer, tmp_path: Path) -> None:
    live = tmp_path / "export" / ("a" * 64)
    live.parent.mkdir()
    live.write_text("of a real run")
    app = ritornello.sync.App(large_values=tmp_path)

    @app.function
    def export() -> str:
        return LARGE

    with ritornello_server.run(app):
        run = export.start()
        run.result()
    with ritornello_server.run(app):
        assert app.clean_large_values(keep=0) == Cleaned(used=1, unused=1, deleted=0)  # in a copy
        assert run.result() == LARGE
    assert list(tmp_path.glob("export/*")) == [live]


def test_a_value_that_is_recorded_during_a_clean_up_is_kept(
    ritornello_server: LocalServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RITORNELLO_LARGE_VALUES", str(tmp_path))
    app = ritornello.sync.App()

    @app.function
    def export() -> str:
        return LARGE

    name = sha256(f'"{LARGE}"'.encode()).hexdigest()
    with ritornello_server.run(app):
        run = export.start()
        assert run.result() == LARGE
        # As a clean-up does that has read the run before its result was stored:
        (tmp_path / "export" / "unused").mkdir()
        (tmp_path / "export" / name).rename(tmp_path / "export" / "unused" / name)
        (tmp_path / "export" / "notes.txt").write_text("not ours")
        assert run.result() == LARGE
        assert app.clean_large_values(keep=0) == Cleaned(used=1, unused=0, deleted=0)
    assert {one.name for one in tmp_path.glob("export/[!.]*")} == {name, "notes.txt", "unused"}


@pytest.mark.parametrize("trouble", ["is missing", "is damaged"])
async def test_a_function_never_gets_a_wrong_value(
    ritornello_server: LocalServer, tmp_path: Path, trouble: str
) -> None:
    app = ritornello.App(large_values=tmp_path)

    @app.function(max_attempts=2)
    async def export() -> int:
        try:
            text = await app.step(str, LARGE)
        except Exception:  # noqa: BLE001 - the function must not be able to go on without it
            text = ""
        await app.sleep("1d")
        return len(text)

    async with ritornello_server.run(app) as running, ritornello_server.client() as client:
        run = await export.start()
        await running.advance(0)
        (file,) = tmp_path.glob("export/[!.]*")  # noqa: ASYNC240 - a small folder
        assert (await run.steps())[0].value == f"ritornello:large:sha256:{file.name}"
        data = file.read_bytes()
        file.unlink()
        if trouble == "is damaged":
            file.write_bytes(b'"other"')
        with pytest.raises(RunParked, match="LargeValueMissing"):
            await run.result()
        assert trouble in (await run.status()).trace
        file.write_bytes(data)
        await client.unpark(run.id)
        assert await run.result() == len(LARGE)


async def test_without_a_store_the_error_says_what_to_do(
    ritornello_server: LocalServer, tmp_path: Path
) -> None:
    app, other = ritornello.App(large_values=tmp_path), ritornello.App(ritornello_server.url)

    async def export() -> str:
        return await other.step(str, LARGE)

    with_store, without = app.function(export), other.function(export)
    async with ritornello_server.run(app):
        await (await with_store.start(key="a")).result()
    with pytest.raises(LargeValueMissing, match=r"this app has no store.*large_values="):
        await (await without.get("a")).result()
    async with ritornello_server.run(other):
        with pytest.raises(RunParked, match=r"App\(large_values=\.\.\.\)"):
            await (await without.start()).result()


@pytest.mark.parametrize("place", ["", "s3://", "gs://shop"])
def test_a_wrong_place_is_refused(place: str) -> None:
    with pytest.raises(ValueError, match="write a folder, or s3://bucket/prefix"):
        ritornello.App(large_values=place)


async def test_ids_in_large_arguments_tell_steps_apart(
    run_to_end: RunToEnd, tmp_path: Path
) -> None:
    app = ritornello.App(large_values=tmp_path)
    keys: list[tuple[UUID, str]] = []

    def charge(customer: UUID) -> None:
        keys.append((customer, ritornello.step_key()))
        if len(keys) == 1:
            raise ConnectionError

    @app.function
    async def bill(customers: list[UUID], _: str) -> None:
        for one in customers[::-1] if keys else customers:  # like a set in another process
            await app.step(charge, one)

    await run_to_end(app, bill, [uuid4(), uuid4()], LARGE)
    first, other, again = keys
    assert first == again
    assert other[1] != first[1]


def test_a_clean_up_keeps_the_values_of_a_name_in_another_case(
    ritornello_server: LocalServer, tmp_path: Path
) -> None:
    app = ritornello.sync.App(large_values=tmp_path)

    @app.function
    def export() -> str:
        return LARGE

    @app.function(name="Export")
    def other() -> str:
        return LARGE + "2"

    with ritornello_server.run(app):
        first = export.start()
        first.result()
        (tmp_path / "Export").symlink_to("export")  # as on a disk that ignores case
        second = other.start()
        second.result()
        assert app.clean_large_values(keep=0).unused == 0
        assert (first.result(), second.result()) == (LARGE, LARGE + "2")


async def start_large(url: str, store: Path, name: str, token: str | None = None) -> ritornello.App:
    app = ritornello.App(url, token=token, large_values=store)

    @app.function(name=name)
    async def export(_: str) -> None:
        pass

    await export.start(LARGE + url + name)
    return app


async def test_a_clean_up_refuses_a_store_that_another_cluster_uses(tmp_path: Path) -> None:
    store = tmp_path / "large"
    async with server(tmp_path / "a") as old, server(tmp_path / "b") as new:
        await start_large(old.url, store, "export")
        app = await start_large(new.url, store, "export")
        files = set(store.rglob("*"))
        with pytest.raises(ValueError, match="another cluster") as raised:
            await app.clean_large_values(keep=0)
        assert set(store.rglob("*")) == files

        (marker,) = re.findall("delete (.*)", str(raised.value))
        (store / marker).unlink()
        assert await app.clean_large_values(keep=0) == Cleaned(used=1, unused=1, deleted=0)


async def test_a_clean_up_must_read_each_function_of_its_folder(tmp_path: Path) -> None:
    store = tmp_path / "large"
    (store / "ship").mkdir(parents=True)
    (store / "Ship").symlink_to("ship")  # as on a disk that ignores case
    lower, upper = new_token(), new_token()
    tokens = entry(lower, "lower", '["operate"]', 'themes = ["ship"]')
    tokens += entry(upper, "upper", '["operate"]', 'themes = ["Ship"]')
    async with server(tmp_path, tokens=tokens) as node:
        await start_large(node.url, store, "Ship", upper)
        app = await start_large(node.url, store, "ship", lower)
        with pytest.raises(Forbidden):
            await app.clean_large_values(keep=0)
    assert not (store / "ship/unused").exists()

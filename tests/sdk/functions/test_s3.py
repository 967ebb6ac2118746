"""Large values in a real S3 server.

These tests use plain workers, because `ritornello_server.run` replaces an app's store.
"""

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from uuid import uuid4

import pytest

import ritornello
import ritornello.sync
from ritornello import Cleaned
from ritornello.errors import LargeValueMissing
from tests.sdk.functions.s3_server import seaweedfs, use
from tests.sdk.functions.working import stored, working

pytestmark = pytest.mark.needs("s3")

LARGE = "é" * 600_000
HASH = sha256(f'"{LARGE}"'.encode()).hexdigest()
PAGE = Path(__file__).parents[3] / "docs/python/large-values.md"
RIGHTS = {
    "worker": ["Read:shop", "Write:shop", "List:shop", "Read:kept", "Write:kept", "List:kept"],
    "cannot-list": ["Read:shop", "Write:shop"],
    "cannot-read": ["Write:shop", "List:shop"],
    "cannot-write": ["Read:shop", "List:shop"],
}


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("s3"), RIGHTS) as client:
        client.create_bucket(Bucket="shop")
        yield client


class Shop:
    """Apps that share a prefix of their own."""

    def __init__(self, admin, url, patch) -> None:
        self.bucket, self.prefix = "shop", f"größe +{uuid4()}/"
        self._admin, self._url, self._patch = admin, url, patch

    def app(self, user="worker", kind=ritornello.App):
        """An app with the function `export`. Use it before the next one is made."""
        use(self._patch, self._admin.meta.endpoint_url, user)
        app = kind(self._url, large_values=f"S3://{self.bucket}/{self.prefix}")

        async def export() -> str:
            return LARGE

        def export_in_a_thread() -> str:
            return LARGE

        call = export if kind is ritornello.App else export_in_a_thread
        return app, app.function(name="export", keep="1h")(call)

    async def export(self, user="worker"):
        app, export = self.app(user)
        async with working(app):
            run = await export.start(key="a")
            assert await run.result() == LARGE
        return app, run

    def put(self, name: str, data: bytes = b"1") -> None:
        self._admin.put_object(Bucket=self.bucket, Key=self.prefix + name, Body=data)

    def delete(self, name: str) -> None:
        self._admin.delete_object(Bucket=self.bucket, Key=self.prefix + name)

    def set_aside(self) -> None:
        """As a clean-up does that has read the run before its result was stored."""
        self.put(f"export/unused/{HASH}", f'"{LARGE}"'.encode())
        self.delete(f"export/{HASH}")

    def names(self) -> set[str]:
        page = self._admin.list_objects_v2(Bucket=self.bucket, Prefix=self.prefix)
        names = {one["Key"].removeprefix(self.prefix) for one in page.get("Contents", ())}
        return {name for name in names if "/.writers/" not in name}


@pytest.fixture
def shop(admin, ritornello_server, monkeypatch):
    return Shop(admin, ritornello_server.url, monkeypatch)


async def test_arguments_steps_messages_and_results_can_be_large(shop, ritornello_server) -> None:
    app, _ = shop.app()
    done = []

    def render(text: str) -> str:
        done.append(text[-1])
        return text + "r"

    @app.function
    async def print_book(text: str) -> str:
        text = await app.step(render, text)
        await app.sleep("1d")
        return text + await app.receive("more")

    run = await print_book.start(LARGE + "a", key="a")
    async with working(app):
        assert (await stored(app, run)).size_bytes < 2000
    await print_book.send("a", "more", LARGE + "m")
    ritornello_server.clock.advance(86_400)
    async with working(app):  # this worker must read all three
        assert await run.result() == f"{LARGE}ar{LARGE}m"
    assert done == ["a"]
    assert await app.clean_large_values() == Cleaned(used=1, unused=3, deleted=0)


async def test_a_clean_up_deletes_only_what_stays_unused(shop) -> None:
    app, run = await shop.export()
    shop.set_aside()
    others = {"export/notes.txt", f"export-2/{'b' * 64}"}
    for one in (f"export/{'a' * 64}", *others):
        shop.put(one)
    assert await run.result() == LARGE
    for _ in range(2):
        assert await app.clean_large_values() == Cleaned(used=1, unused=1, deleted=0)
        assert shop.names() == {f"export/{HASH}", f"export/unused/{'a' * 64}", *others}
    assert await app.clean_large_values(keep=0) == Cleaned(used=1, unused=0, deleted=1)
    assert shop.names() == {f"export/{HASH}", *others}
    assert await run.result() == LARGE


def test_clean_ups_at_once_all_succeed(shop) -> None:
    app, _ = shop.app(kind=ritornello.sync.App)
    hashes = [f"{one:064x}" for one in range(10)]
    for one in hashes:
        shop.put(f"export/{one}")
    with closing(asyncio.run(app._opened())), ThreadPoolExecutor() as threads:
        list(threads.map(app.clean_large_values, ["7d"] * 3))
        assert shop.names() == {f"export/unused/{one}" for one in hashes}
        list(threads.map(app.clean_large_values, [0] * 3))
    assert shop.names() == set()


async def test_only_a_clean_up_needs_the_right_to_list(shop) -> None:
    app, run = await shop.export("cannot-list")
    shop.set_aside()
    assert await run.result() == LARGE
    with pytest.raises(Exception, match=r"AccessDenied.*ListObjects"):
        await app.clean_large_values()
    shop.delete(f"export/unused/{HASH}")
    with pytest.raises(LargeValueMissing, match="is missing"):
        await run.result()


async def test_a_forbidden_value_does_not_count_as_missing(shop) -> None:
    await shop.export()
    _, export = shop.app("cannot-read")
    with pytest.raises(Exception, match=r"AccessDenied.*GetObject"):
        await (await export.get("a")).result()


async def test_a_clean_up_that_may_not_write_says_so(shop) -> None:
    shop.put(f"export/{HASH}")
    app, _ = shop.app("cannot-write")
    with pytest.raises(Exception, match=r"AccessDenied.*CopyObject"):
        await app.clean_large_values()
    assert shop.names() == {f"export/{HASH}"}


async def test_a_bucket_with_versions_keeps_only_what_the_rule_deletes(shop, admin) -> None:
    shop.bucket, shop.prefix, at = "kept", "prefix/", {"Bucket": "kept"}
    admin.create_bucket(**at)
    admin.put_bucket_versioning(**at, VersioningConfiguration={"Status": "Enabled"})
    (rule,) = re.findall(r"```json\n(.*?)```", PAGE.read_text(), re.DOTALL)
    admin.put_bucket_lifecycle_configuration(
        **at, LifecycleConfiguration={"Rules": [json.loads(rule)]}
    )
    app, run = await shop.export()
    shop.set_aside()
    assert await run.result() == LARGE
    assert await app.clean_large_values(keep=0) == Cleaned(used=1, unused=0, deleted=0)
    assert await run.result() == LARGE

    await (await app._opened()).remove(run.id)
    assert await app.clean_large_values(keep=0) == Cleaned(used=0, unused=1, deleted=0)
    assert await app.clean_large_values(keep=0) == Cleaned(used=0, unused=0, deleted=1)
    assert await app.clean_large_values(keep=0) == Cleaned(used=0, unused=0, deleted=0)
    versions = admin.list_object_versions(**at)["Versions"]
    assert {one["IsLatest"] for one in versions if "/.writers/" not in one["Key"]} == {False}

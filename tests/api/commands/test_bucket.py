"""Backups in a real S3 server."""

import asyncio
import random
import sys
import tempfile
from uuid import uuid4

import pytest
from aiohttp import ClientSession

from ritornello_api.process.statuses import ExitStatus
from ritornello_api.settings.build import OperationSettings
from ritornello_cluster.offline.disk import read_checkpoint
from tests.api.commands.disks import OLD, grow, run
from tests.api.commands.histories import end, history_in, node_in
from tests.api.servers import server
from tests.sdk.functions.s3_server import seaweedfs, use

pytestmark = pytest.mark.needs("s3")

RIGHTS = {
    "backup": ["Read:safe", "Write:safe", "List:safe"],
    "cannot list": ["Read:safe", "Write:safe"],
    "cannot read": ["Write:safe", "List:safe"],
    "cannot write": ["Read:safe", "List:safe"],
}
ANCIENT = "2001-01-01T00-00-00Z-1-00000000.db"


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    rights = {name.replace(" ", "-"): one for name, one in RIGHTS.items()}
    with seaweedfs(tmp_path_factory.mktemp("s3"), rights) as client:
        client.create_bucket(Bucket="safe")
        yield client


class Place:
    """A prefix for one test."""

    def __init__(self, admin):
        self.admin, self.prefix = admin, f"größe +{uuid4()}/"
        self.url = f"s3://safe/{self.prefix}"

    def names(self):
        pages = self.admin.get_paginator("list_objects_v2")
        keys = pages.paginate(Bucket="safe", Prefix=self.prefix).search("Contents[].Key")
        return {one.removeprefix(self.prefix) for one in keys if one}

    def put(self, name):
        self.admin.put_object(Bucket="safe", Key=self.prefix + name, Body=b"something else")

    async def back_up(self, *words):
        return await asyncio.to_thread(run, "backup", "--output", self.url, *words)


@pytest.fixture
def place(admin, monkeypatch, tmp_path):
    use(monkeypatch, admin.meta.endpoint_url, "backup")
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    yield Place(admin)
    assert list((tmp_path / "tmp").iterdir()) == []


@pytest.fixture
async def disk(tmp_path):
    await grow(tmp_path / "old")
    return "--data-directory", tmp_path / "old"


def restore(url, directory):
    return run("restore", "--from", url, "--data-directory", directory)


def break_s3(patch, admin, fault):
    from s3transfer.manager import TransferManager  # noqa: PLC0415 - slow

    if fault in RIGHTS:
        use(patch, admin.meta.endpoint_url, fault.replace(" ", "-"))
    else:
        upload = TransferManager.upload
        patch.setattr(TransferManager, "upload", lambda it, _, *more: upload(it, __file__, *more))


@pytest.mark.parametrize("seed", range(2))
async def test_good_backups_and_foreign_objects_survive_all_faults(place, admin, tmp_path, seed):
    dice = random.Random(seed)
    foreign = {
        "ritornello/2001-01-01T00-00-00Z.db",
        f"ritornello/{ANCIENT}.copy",
        f"ritornello/kept-{ANCIENT}",
        f"ritornello-2/{ANCIENT}",
        ANCIENT,
    }
    good = ["ritornello/2999-01-01T00-00-00Z-1-00000000.db"]  # from a wrong clock
    for name in (*foreign, *good):
        place.put(name)
    faults = ["cannot list", "cannot read", "cannot write", "differs", *[""] * 5]
    dice.shuffle(faults)
    operation = OperationSettings(backup_age_max_ms=3_600_000)
    async with server(tmp_path, operation=operation) as node, ClientSession(node.url) as http:
        saved = 0
        for count, fault in enumerate(["cannot write", *faults], 1):
            assert (await http.post("/v1/themes/ship/sessions", json={"hold": True})).status == 201
            keep = dice.randint(1, 3)
            with pytest.MonkeyPatch.context() as patch:
                if fault:
                    break_s3(patch, admin, fault)
                result = await place.back_up("--url", node.url, "--keep", keep)
            assert result.exit_code == bool(fault), result.output
            assert fault in result.stderr
            if not fault:
                name = result.stdout.removeprefix(place.url).partition(": ")[0]
                good, saved = [*good, name][-keep:], count
            assert place.names() == {*foreign, *good}
            assert ("backup_old" in await (await http.get("/v1/cluster")).text()) == (not saved)

    refused = restore(place.url, tmp_path / "new")
    assert "several clusters" in refused.stderr
    assert good[-1] in refused.stderr
    assert restore(f" S3://safe/{place.prefix}ritornello/ ", tmp_path / "new").exit_code == 0
    assert read_checkpoint(tmp_path / "new/state.db").machine.session_count == saved


async def test_the_backups_of_another_cluster_with_the_same_name_stay(place, tmp_path):
    for count in (1, 30):
        async with server(tmp_path / str(count)) as node, ClientSession(node.url) as http:
            for _ in range(count):
                assert (
                    await http.post("/v1/themes/ship/sessions", json={"hold": True})
                ).status == 201
            result = await place.back_up("--url", node.url, "--keep", 1)
    assert (len(place.names()), "its own prefix" in result.stderr) == (2, True)


async def test_a_damaged_backup_is_refused_and_an_earlier_one_can_be_named(place, disk, tmp_path):
    assert "has no backups" in restore(place.url, tmp_path / "new").stderr
    for _ in range(2):
        await place.back_up(*disk)
    earlier, newest = sorted(place.names())
    place.put(newest)
    result = restore(place.url, tmp_path / "new")
    assert result.exit_code == ExitStatus.DISK
    assert newest in result.stderr
    assert "Not Found" in restore(f"{place.url}typo.db", tmp_path / "new").stderr
    assert "restored 12 sessions" in restore(place.url + earlier, tmp_path / "new").stdout


async def test_older_data_does_not_displace_a_backup(place, disk):
    later = f"{OLD}/2001-01-01T00-00-00Z-1000000-00000000.db"
    place.put(later)
    result = await place.back_up(*disk, "--keep", 1)
    assert result.exit_code == ExitStatus.SETTINGS
    assert "choose another prefix" in result.stderr
    assert place.names() == {later}


async def test_a_large_backup_is_sent_in_parts(place, tmp_path):
    async with server(tmp_path) as node, ClientSession(node.url) as http:
        for _ in range(40):
            await http.post("/v1/themes/ship/sessions?hold=true", data=random.randbytes(250_000))
        await place.back_up("--url", node.url)
    [name] = place.names()
    assert place.admin.head_object(Bucket="safe", Key=place.prefix + name)["ETag"].endswith('-2"')
    assert "restored 40 sessions" in restore(place.url, tmp_path / "new").stdout


@pytest.mark.usefixtures("place")
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("s3://", "s3://BUCKET/PREFIX"),
        ("gs://safe", "s3://BUCKET/PREFIX"),
        ("s3://safe/mine.db", "gets a new name"),
        ("s3://safe --keep 0", "--keep"),
        ("mine.db --keep 3", "--keep requires"),
        ("s3://missing", "cannot list s3://missing/"),
        ("s3://a:b", "Invalid bucket name"),
    ],
)
def test_mistakes_are_explained(tmp_path, words, message):
    result = run("backup", "--data-directory", tmp_path, "--output", *words.split())
    assert result.exit_code
    assert message in result.stderr


def test_the_missing_extra_is_named(place, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "boto3", None)
    assert "extra `s3`" in restore(place.url, tmp_path / "new").stderr


async def test_the_history_comes_back_from_a_bucket(place, tmp_path):
    async with node_in(tmp_path / "old") as node:
        await node.wait_until_ready()
        await end(node, "paid")
    taken = await place.back_up("--history", "--data-directory", tmp_path / "old")
    assert taken.exit_code == 0, taken.output
    assert restore(place.url, tmp_path / "new").exit_code == 0
    assert await history_in(tmp_path / "new") == (["paid"], ())

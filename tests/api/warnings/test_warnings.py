"""Any node lists what needs attention in the whole cluster."""

import asyncio
import re
import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme
from aiohttp import ClientError, ClientSession

from ritornello_api.node.gateway import ThemeView
from ritornello_api.settings.build import OperationSettings
from ritornello_api.warnings import rules, warning_list
from ritornello_api.warnings.rules import CODES
from ritornello_cluster import Security
from ritornello_cluster.availability import DISK_HANGS
from ritornello_cluster.backups import StateCopy
from ritornello_cluster.network.certificates import Validity
from ritornello_cluster.network.settings import TlsFiles
from ritornello_cluster.peer_status import PeerStatus
from ritornello_cluster.storage.disk import OsFile
from ritornello_cluster.storage.errors import DiskError
from ritornello_state.limits import DAY_MS, HOUR_MS, MINUTE_MS
from ritornello_state.policy import DEFAULT_POLICY
from tests.api.http.client import Client, client, token_holders
from tests.api.in_memory import in_memory
from tests.api.security.files import write_pair
from tests.api.servers import HTTP, Running, running, server, three_nodes
from tests.api.warnings.listing import (
    eventually,
    listed,
    member,
    quick,  # noqa: F401 - a fixture
)
from tests.support.waiting import until

PAGE = Path(__file__).parents[3] / "docs/reference/warnings.md"
SNAPSHOT = "/v1/cluster/snapshot"
NOW_MS = 1_800_000_000_000


async def lasting(caller: Client) -> list[str]:
    """The codes in the answer of `/readyz`."""
    found: list[str] = (await caller.get("/readyz")).json.get("warnings", [])
    return found


# On real nodes


@pytest.mark.live
async def test_every_node_lists_the_certificates_of_all(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = trustme.CA()
    end = datetime.now(UTC) + timedelta(days=10, hours=1)
    issued = authority.issue_cert("localhost", "127.0.0.1", not_after=end)
    certificate, key, ca = (tmp_path / name for name in ("node.pem", "node.key", "ca.pem"))
    issued.cert_chain_pems[0].write_to_path(str(certificate))
    issued.private_key_pem.write_to_path(str(key))
    authority.cert_pem.write_to_path(str(ca))
    http = replace(HTTP, tls_certificate_file=certificate, tls_key_file=key)
    security = Security(tls=TlsFiles(certificate, key, ca))
    settings = [
        replace(one, node=replace(one.node, security=security))
        for one in three_nodes(tmp_path, http=http)
    ]
    codes = "certificate_expires", "peer_certificate_expires"
    async with running(settings, authority) as nodes, client(nodes[0]) as caller:
        every = [(code, one.node_id) for code in codes for one in nodes]
        await eventually(lambda: listed(caller, *codes), every)
    lines = [one for one in caplog.messages if "node-2" in one and "expires in 10 days" in one]
    assert len(lines) == 2, "each node logs its own, once"


@pytest.mark.live
async def test_a_renewed_certificate_ends_the_warning(tmp_path: Path) -> None:
    authority = trustme.CA()
    certificate, key = write_pair(tmp_path, authority, "localhost")
    old = authority.issue_cert("localhost", not_after=datetime.now(UTC) + timedelta(hours=1))
    key.write_bytes(old.private_key_pem.bytes())
    certificate.write_bytes(old.cert_chain_pems[0].bytes())
    http = replace(HTTP, tls_certificate_file=certificate, tls_key_file=key)
    settings = [replace(one, http=http) for one in three_nodes(tmp_path)[:1]]
    alone = [replace(one, node=replace(one.node, peers={})) for one in settings]
    async with running(alone, authority) as (node,), client(node) as caller:
        await eventually(
            lambda: listed(caller, "certificate_expires"), [("certificate_expires", "node-1")]
        )
        write_pair(tmp_path, authority, "localhost")
        node.server.reload()
        await eventually(lambda: listed(caller, "certificate_expires"), [])


@pytest.mark.live
async def test_a_backup_from_any_node_makes_up_for_a_failed_one(
    monkeypatch: pytest.MonkeyPatch, nodes: list[Running], callers: list[Client]
) -> None:
    async def fail(_copy: StateCopy, _offset: int) -> bytes:
        raise DiskError("state.db", "read", OSError(5, "broken"))

    first, second, _ = callers
    async with ClientSession(nodes[1].url) as broken:
        with monkeypatch.context() as patched:
            patched.setattr(StateCopy, "read", fail)
            with pytest.raises((ClientError, OSError)):
                async with broken.get(SNAPSHOT) as answer:
                    await answer.read()
        assert await listed(second, "backup_failed") == [("backup_failed", "node-2")]
        await eventually(lambda: listed(first, "backup_failed"), [("backup_failed", "node-2")])
        assert (await first.get(SNAPSHOT)).status == 200
        await eventually(lambda: listed(second, "backup_failed"), [])
        await eventually(lambda: listed(first, "backup_failed"), [])


@pytest.mark.live
@pytest.mark.parametrize("has_few_writes", [False, True])
async def test_a_slow_disk_is_listed_and_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_few_writes: bool
) -> None:
    sync = OsFile.sync

    def sync_slowly(file: OsFile) -> None:
        time.sleep(0.15)  # blocks only the journal's thread
        sync(file)

    async with server(tmp_path) as node, client(node) as caller:
        monkeypatch.setattr(warning_list, "_POLL_S", 0.5)
        monkeypatch.setattr(OsFile, "sync", sync_slowly)
        if has_few_writes:
            monkeypatch.setattr(warning_list, "_WRITES_MIN", 1000)
            monkeypatch.setattr(warning_list, "_WRITING_MIN_S", 1.0)
        for _ in range(15):
            await caller.stored()
        await eventually(lambda: listed(caller, "disk_slow"), [("disk_slow", "node-1")])
        metrics = (await caller.get("/metrics")).body.decode()
        assert 'ritornello_warnings{code="disk_slow"} 1.0' in metrics
        assert 'ritornello_warnings{code="disk_full"} 0.0' in metrics
        monkeypatch.setattr(warning_list, "_LASTING_MS", 0)
        await eventually(lambda: lasting(caller), ["disk_slow"])


@pytest.mark.live
async def test_a_history_that_fails_or_has_a_gap_is_listed(tmp_path: Path) -> None:
    codes = "history_not_written", "history_incomplete"
    async with server(tmp_path) as node, client(node) as caller:
        await caller.stored()
    (path,) = tmp_path.rglob("history.db")  # noqa: ASYNC240 - a few files
    path.unlink()
    path.mkdir()
    async with server(tmp_path) as node, client(node) as caller:
        await eventually(lambda: listed(caller, *codes), [(codes[0], "node-1")])
        path.rmdir()
        await eventually(lambda: listed(caller, *codes), [(codes[1], "node-1")])
        assert "ritornello_history_gaps 1.0" in (await caller.get("/metrics")).body.decode()


@pytest.mark.live
async def test_a_token_for_some_themes_shows_only_their_warnings(tmp_path: Path) -> None:
    codes = "sessions_parked", "theme_paused"
    async with token_holders(tmp_path, a="admin", limited="read [7]") as (_, admin, limited):
        for theme in (7, 8):
            session = (await admin.new(theme))["id"]
            await admin.post(f"/v1/sessions/{session}/park", epoch=1)
        await admin.post("/v1/themes/ship/pause")
        every = [("sessions_parked", "7"), ("sessions_parked", "8"), ("theme_paused", "ship")]
        await eventually(lambda: listed(admin, *codes), every)
        assert await listed(limited, *codes) == [("sessions_parked", "7")]


@pytest.mark.live
async def test_due_sessions_without_a_worker_are_listed_since_they_were_due() -> None:
    async with in_memory(is_frozen=False) as memory, client(memory) as caller:
        due_ms = memory.now_ms
        await caller.post("/v1/themes/ship/sessions?repeat_after=0")
        await memory.advance(120)

        async def found() -> list[tuple[str, bool]]:
            told = (await caller.get("/v1/cluster")).json["warnings"]
            return [(one["code"], one["since_ms"] - due_ms < 10_000) for one in told]

        await eventually(found, [("no_workers", True)])


@pytest.mark.live
async def test_a_warning_that_comes_and_goes_is_logged_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def lines() -> list[str]:
        return [one.partition("The last backup")[0] for one in caplog.messages if "backup" in one]

    caplog.set_level("INFO")
    monkeypatch.setattr(warning_list, "_QUIET_MS", 1000)
    async with server(tmp_path) as node:
        for _ in range(3):
            node.front.warnings.backup_ended("the disk is full")
            await asyncio.sleep(0.2)
            node.front.warnings.backup_ended()
            await asyncio.sleep(0.2)
        assert lines() == [""]
        await until(lambda: lines() == ["", "no longer: "])


# The rules


def codes_of(found: rules.Found) -> list[tuple[str, str]]:
    return [(one.code, one.level) for one in found]


def test_the_log_omits_the_name_of_a_step() -> None:
    full = rules.of_full_workers(are_runs=True)
    warning = rules.of_slow_steps(full, {("ship", "mail anna"): [NOW_MS]}, NOW_MS)
    assert rules.text_for_log(warning) == "Runs wait for full workers, busy with 1 run of ship"


@pytest.mark.parametrize(
    ("valid_ms", "left_ms", "expected"),
    [
        (90 * DAY_MS, 15 * DAY_MS, []),
        (90 * DAY_MS, 13 * DAY_MS, [("certificate_expires", "warn")]),
        (90 * DAY_MS, 2 * DAY_MS, [("certificate_expires", "bad")]),
        (90 * DAY_MS, -DAY_MS, [("certificate_expires", "bad")]),
        (DAY_MS, 8 * HOUR_MS, []),  # a certificate that is renewed every few hours
        (DAY_MS, 4 * HOUR_MS, [("certificate_expires", "warn")]),
    ],
)
def test_the_time_to_renew_a_certificate_depends_on_its_validity(
    valid_ms: int, left_ms: int, expected: list[tuple[str, str]]
) -> None:
    end_ms = NOW_MS + left_ms
    validity = Validity(end_ms - valid_ms, end_ms)
    assert codes_of(rules.of_certificates("a", validity, None, NOW_MS)) == expected


def test_a_member_is_checked_by_its_condition() -> None:
    well = PeerStatus(version="1", problem="", disk_free_bytes=50, disk_bytes=100, shortage=0)
    for change, off_ms, expected in (
        ({}, 900, []),
        ({"disk_free_bytes": 9}, 0, [("disk_full", "warn")]),
        ({"disk_free_bytes": 2}, 0, [("disk_full", "bad")]),
        ({"shortage": 1}, 0, [("disk_full", "bad")]),
        ({"disk_bytes": None}, None, []),
        ({"problem": "no leader"}, 0, [("node_unavailable", "bad")]),
        ({}, -1500, [("clock_wrong", "warn")]),
    ):
        one = member("a", peer_status=well._replace(**change), clock_off_ms=off_ms)
        assert codes_of(rules.of_peer_status(one, has_leader=False)) == expected, change


def test_the_advice_for_a_hanging_disk_names_its_timeout() -> None:
    hanging = member("a", peer_status=PeerStatus(problem=DISK_HANGS))
    [found] = rules.of_peer_status(hanging, has_leader=False)
    assert "disk_timeout_ms" in found.help


def test_a_lost_member_is_urgent_if_no_majority_is_left() -> None:
    for lost, level in ((1, "warn"), (2, "bad")):
        members = [member(str(number), is_connected=number >= lost) for number in range(3)]
        assert codes_of(rules.of_members(members)) == [("member_unreachable", level)] * lost


def test_a_standby_is_never_urgent_and_its_warning_names_its_lag() -> None:
    standby = member("far", is_voter=False, is_standby=True, is_connected=False)
    [found] = rules.of_members([member("a"), standby])
    assert (found.level, found.text) == ("warn", "The standby far does not answer")
    assert "all work stops" not in found.help
    [found] = rules.of_standbys({"far": 42.0, "near": 0.3})
    assert (found.code, found.text) == ("standby_behind", "The standby far is 42 s behind")


def test_a_theme_may_wait_because_of_its_policy() -> None:
    late = ThemeView(7, ready=2, oldest_due_ms=NOW_MS - 2 * MINUTE_MS)
    later = late._replace(oldest_due_ms=NOW_MS - 6 * MINUTE_MS)
    paced = {"policy": replace(DEFAULT_POLICY, max_starts_per_minute=1), "paced_until_ms": NOW_MS}
    for theme, is_stuck, expected in (
        (late, True, [("no_workers", "bad")]),
        (late, False, []),  # a worker acquires one session after the other
        (late._replace(active=1), True, []),
        (late._replace(**paced), True, []),
        (later._replace(**paced), True, [("theme_late", "warn")]),
        (later._replace(active=1), True, [("theme_late", "warn")]),
        (later._replace(paused=True), True, [("theme_paused", "info")]),
    ):
        found = rules.of_theme(theme, NOW_MS, is_stuck=is_stuck)
        assert codes_of(found) == expected, theme


def test_a_slow_disk_is_described() -> None:
    (found,) = rules.of_disk_speed("a", 0.3, 0)
    assert "a write takes 300 ms" in found.text
    assert "transfer" not in found.help  # another leader would need the same majority
    assert codes_of(rules.of_disk_speed("a", 0.0, 9)) == [("disk_slow", "bad")]


def test_the_documentation_lists_all_codes() -> None:
    section = PAGE.read_text().partition("\n## Warnings\n")[2].partition("\n## ")[0]
    assert re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE) == list(CODES)


@pytest.mark.live
async def test_all_nodes_know_the_age_of_the_last_backup_also_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = three_nodes(tmp_path, operation=OperationSettings(backup_age_max_ms=DAY_MS))
    warned = [("backup_old", None)]
    async with running(settings) as nodes, client(nodes[0]) as first, client(nodes[1]) as second:
        assert (await first.get(SNAPSHOT)).status == 200  # it may never be stored
        await eventually(lambda: listed(first, "backup_old"), warned)
        assert (await first.post("/v1/cluster/backups")).status == 204
        await eventually(lambda: listed(second, "backup_old"), [])
        await until((tmp_path / "node-2/last-backup").exists)
    async with running(settings[1:]) as nodes, client(nodes[0]) as second:
        assert await listed(second, "backup_old") == []
        monkeypatch.setattr(warning_list, "wall_ms", lambda: int(time.time() * 1000) + DAY_MS)
        await eventually(lambda: listed(second, "backup_old"), warned)

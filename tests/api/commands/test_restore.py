"""A restored cluster has all data of the backup, and is never mistaken for the old cluster."""

import re
import shutil
import time
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from hypothesis import given, settings
from hypothesis import strategies as st

from ritornello_api.commands.restore import new_cluster_id
from ritornello_api.process.statuses import ExitStatus
from ritornello_cluster import Node, OperationError
from ritornello_cluster.network.settings import CLUSTER_CHARS_MAX
from ritornello_cluster.offline.disk import read_checkpoint
from ritornello_cluster.offline.errors import UnsuitableError
from ritornello_cluster.offline.new_cluster import (
    EPOCH_STEP,
    INDEX_STEP,
    REASON,
    REVISION_STEP,
    SESSION_STEP,
    make_member,
    offset_of,
    release_all,
)
from ritornello_cluster.storage.errors import DiskFullError
from ritornello_cluster.storage.records import Identity
from ritornello_cluster.storage.state_file import StateFile
from ritornello_state import Acquired, Cause, Created, Phase, StateMachine, encode, encode_batch
from ritornello_state.errors import LeaseLost, RevisionMismatch
from ritornello_state.limits import SEQUENCE_MAX
from ritornello_state.operations import (
    Acquire,
    AcquireSession,
    Append,
    Idempotent,
    New,
    Remove,
    Store,
    Tick,
    Touch,
    Unpark,
)
from tests.api.commands.disks import (
    HOUR_MS,
    OLD,
    alone,
    open_to_others,
    run,
    trio,
)
from tests.cluster.nodes import running
from tests.state.model_steps import random_batches

pytestmark = pytest.mark.live


NEW_CLUSTER = re.compile(r"new cluster (\S+)")


@pytest.fixture
def backup(old: Path) -> Path:
    """The checkpoint of a single node that was stopped cleanly, as a backup."""
    return (old / "state.db").rename(old.with_name("backup.db"))


def restored(result: Result) -> str:
    """The name of the new cluster."""
    assert result.exit_code == ExitStatus.STOPPED, result.output
    found = NEW_CLUSTER.search(result.stdout)
    assert found is not None
    return found[1]


async def failure_of(node: Node, operation: object) -> object:
    with pytest.raises(OperationError) as caught:
        await node.submit(operation)  # type: ignore[arg-type]
    return caught.value.failure


# Restored data


async def test_three_restored_members_continue_the_work(tmp_path: Path, backup: Path) -> None:
    directories = [tmp_path / f"member-{number}" for number in (1, 2, 3)]
    words = ("restore", "--from", backup, "--data-directory")
    cluster_id = restored(run(*words, directories[0]))
    for number in (2, 3):
        names = ("--node-id", f"node-{number}", "--cluster-id", cluster_id)
        assert restored(run(*words, directories[number - 1], *names)) == cluster_id
    old = read_checkpoint(backup).machine
    states = [read_checkpoint(one / "state.db").machine for one in directories]
    assert len({one.digest() for one in states}) == 1
    assert old.members is not None
    assert states[0].members is None  # the new cluster makes its own list
    async with running(trio(directories, cluster_id)) as nodes:
        for node in nodes:
            machine = node.machine
            assert machine.session_count == 12
            for session in old.sessions():
                again = machine.session(session.session_id)
                assert again is not None
                assert (again.key, again.data, again.theme.theme_id, again.priority) == (
                    session.key,
                    session.data,
                    session.theme.theme_id,
                    session.priority,
                )
            theme = machine.theme(7)
            assert theme is not None
            assert theme.policy.max_attempts == 5
        first, second, _ = nodes
        acquired = await first.submit(Acquire((7,), 20, consumer=first.consumer(b"w")))
        assert isinstance(acquired, tuple)
        # At the backup, five sessions were due and two were active. Now all seven are due.
        assert len(acquired) == 7
        for one in acquired:
            await second.submit(Append(one.session_id, one.epoch, b"; again"))
            await first.submit(Remove(one.session_id, one.epoch))
        await nodes[2].read()
        assert nodes[2].machine.session_count == 5


@pytest.mark.usefixtures("usual_umask")
async def test_active_sessions_become_due_and_get_their_attempt_back(
    tmp_path: Path, backup: Path
) -> None:
    old = read_checkpoint(backup).machine
    active = {one.session_id: one for one in old.sessions() if one.phase is Phase.ACTIVE}
    assert len(active) == 3
    cluster_id = restored(run("restore", "--from", backup, "--data-directory", tmp_path / "new"))
    assert open_to_others(tmp_path / "new") == []
    async with running([alone(tmp_path / "new", cluster_id)]) as (node,):
        assert not list(node.machine.consumers())
        for session_id, before in active.items():
            session = node.machine.session(session_id)
            assert session is not None
            assert session.phase in {Phase.READY, Phase.STORED}
            assert session.due_ms <= node.machine.now_ms
            assert session.attempts == before.attempts - 1
            assert (session.history[-1].cause, session.last_reason) == (Cause.SHUTDOWN, REASON)
        parked = node.machine.session((7, b"key-2"))
        assert parked is not None
        assert (parked.phase, parked.last_reason) == (Phase.PARKED, "broken")
        await node.submit(Unpark(parked.session_id))
        # Requests from before the backup are not repeated.
        await node.submit(Idempotent(b"idem", HOUR_MS, New(8, None, b"once")))
        assert node.machine.session_count == 12


# Separation from the old cluster


async def test_requests_for_the_old_cluster_are_refused(tmp_path: Path, backup: Path) -> None:
    """The old cluster continued after the backup, so its clients know newer ids and epochs.

    In the new cluster, these ids and epochs must not be valid.
    """
    old = tmp_path / "old"
    shutil.copy(backup, old / "state.db")  # restore the disk to the time of the backup
    async with running([alone(old)]) as (node,):
        acquired = await node.submit(AcquireSession((7, b"key-5")))
        assert isinstance(acquired, Acquired)
        revision = acquired.revision
        created = await node.submit(New(8, None, b"after the backup"))
        assert isinstance(created, Created)
        for _ in range(20):
            await node.submit(Touch(created.session_id, created.epoch))
        keyed = await node.submit(New(8, b"after", b"of the old cluster"))
        assert isinstance(keyed, Created)
        old_index = node.machine.applied_index
    cluster_id = restored(run("restore", "--from", backup, "--data-directory", tmp_path / "new"))
    async with running([alone(tmp_path / "new", cluster_id)]) as (node,):
        machine = node.machine
        # The session was acquired once in each cluster, but here its epoch and revision are higher.
        again = await node.submit(AcquireSession((7, b"key-5")))
        assert isinstance(again, Acquired)
        assert again.session_id == acquired.session_id
        assert again.epoch >= acquired.epoch + EPOCH_STEP - 1
        assert again.revision >= revision + REVISION_STEP - 1
        lost = await failure_of(node, Append(acquired.session_id, acquired.epoch, b"late"))
        assert isinstance(lost, LeaseLost)
        await node.submit(Store(again.session_id, again.epoch))
        target = acquired.session_id
        mismatch = await failure_of(node, Append(target, None, b"late", if_revision=revision))
        assert isinstance(mismatch, RevisionMismatch)
        # A new session has no id that the old cluster may have used.
        assert machine.session(created.session_id) is None
        fresh = await node.submit(New(8, None, b"fresh"))
        assert isinstance(fresh, Created)
        assert fresh.session_id > created.session_id + SESSION_STEP // 2
        # A new session with a key has no epoch that the old cluster may have used.
        await node.submit(New(8, b"after", b"of the new cluster"))
        lost = await failure_of(node, Remove((8, b"after"), keyed.epoch))
        assert isinstance(lost, LeaseLost)
        assert machine.applied_index > old_index + INDEX_STEP // 2


async def test_two_restores_of_a_backup_fence_each_other(tmp_path: Path, backup: Path) -> None:
    for name, cluster_id in (("first", "one"), ("twin", "one"), ("second", "two")):
        words = ("--data-directory", tmp_path / name, "--cluster-id", cluster_id)
        restored(run("restore", "--from", backup, *words))

    async def work(node: Node) -> list[Any]:
        operations = (AcquireSession((7, b"key-5")), New(8, b"new"))
        return [await node.submit(operation) for operation in operations]

    async with running([alone(tmp_path / "first", "one")]) as (node,):
        held, keyed = await work(node)
    async with running([alone(tmp_path / "twin", "one")]) as (node,):
        assert (await work(node))[0] == held
    async with running([alone(tmp_path / "second", "two")]) as (node,):
        own, _ = await work(node)
        assert isinstance(await failure_of(node, Remove(held.session_id, held.epoch)), LeaseLost)
        assert isinstance(await failure_of(node, Remove((8, b"new"), keyed.epoch)), LeaseLost)
        late = Append(own.session_id, own.epoch, b"late", if_revision=held.revision)
        assert isinstance(await failure_of(node, late), RevisionMismatch)


async def test_a_member_whose_clock_is_behind_may_propose(tmp_path: Path) -> None:
    """The old cluster knew a higher incarnation of this member than the new node will have."""
    machine = StateMachine()
    far = time.time_ns() // 1_000_000 + 1000 * HOUR_MS
    for index, name in enumerate(("node-1", "node-2"), 1):
        batch = encode_batch(name, far, 0, 1, [encode(Tick(5)), encode(New(7, name.encode()))])
        assert machine.apply(index, batch).failure is None
    release_all(machine)
    make_member(tmp_path / "new", Identity("new", "node-1"), machine, 1, 2)
    async with running([alone(tmp_path / "new", "new")]) as (node,):
        assert isinstance(await node.submit(New(7, b"own")), Created)
        assert node.machine.session_count == 3


def test_a_new_cluster_id_is_unique_and_does_not_grow() -> None:
    once = new_cluster_id("payments")
    assert re.fullmatch(r"payments-r[0-9a-f]{8}", once)
    assert new_cluster_id("payments") != once
    assert re.fullmatch(r"payments-r[0-9a-f]{8}", new_cluster_id(once))
    assert len(new_cluster_id("x" * CLUSTER_CHARS_MAX)) <= CLUSTER_CHARS_MAX


def _is_asked_to_stop(machine, session):
    names = {message.name for message in machine.messages(session.session_id)}
    return session.phase is Phase.ACTIVE and "ritornello.cancel" in names


@given(st.integers(0, 10_000), st.integers(0, 400))
@settings(max_examples=max(settings().max_examples // 2, 1))
def test_any_state_is_kept(tmp_path_factory: pytest.TempPathFactory, seed: int, count: int) -> None:
    machine = StateMachine()
    for index, batch in enumerate(islice(random_batches(seed), count), 1):
        machine.apply(index, batch)
    if any(_is_asked_to_stop(machine, one) for one in machine.sessions()):
        release_all(machine)  # this ends cancelled jobs, and passes their messages on
    before = {
        one.session_id: (one.key, tuple(one.chunks), one.created_ms, one.epoch, one.priority)
        for one in machine.sessions()
    }
    themes = {one.theme_id: (one.policy, one.paused) for one in machine.themes()}
    index = machine.applied_index
    released = release_all(machine)
    assert all(one.phase is not Phase.ACTIVE for one in machine.sessions())
    directory = tmp_path_factory.mktemp("member") / "data"
    made = make_member(directory, Identity("new", "node-1"), machine, machine.term, index)
    assert {
        one.session_id: (one.key, tuple(one.chunks), one.created_ms, one.epoch, one.priority)
        for one in made.sessions()
    } == {
        session_id: (key, chunks, created, epoch + EPOCH_STEP + offset_of("new"), priority)
        for session_id, (key, chunks, created, epoch, priority) in before.items()
    }
    assert {one.theme_id: (one.policy, one.paused) for one in made.themes()} == themes
    assert (made.now_ms, made.limits) == (machine.now_ms, machine.limits)
    assert not list(made.consumers())
    assert released <= len(before)
    shutil.rmtree(directory)


# Arguments


async def test_a_new_volume_counts_as_empty(tmp_path: Path, backup: Path) -> None:
    (tmp_path / "volume" / "lost+found").mkdir(parents=True)
    (tmp_path / "volume" / ".DS_Store").touch()
    restored(run("restore", "--from", backup, "--data-directory", tmp_path / "volume"))


async def test_the_old_cluster_id_is_refused(tmp_path: Path, backup: Path) -> None:
    words = ("restore", "--from", backup, "--data-directory", tmp_path / "new", "--cluster-id", OLD)
    result = run(*words)
    assert result.exit_code == ExitStatus.SETTINGS
    assert "omit --cluster-id" in result.stderr
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("name", ["--cluster-id", "--node-id"])
async def test_invalid_names_are_refused(tmp_path: Path, backup: Path, name: str) -> None:
    words = ("restore", "--from", backup, "--data-directory", tmp_path / "new", name, "a/b")
    result = run(*words)
    assert result.exit_code == ExitStatus.SETTINGS
    assert "ASCII letters" in result.stderr


@pytest.mark.parametrize("damage", ["empty", "no database", "changed"])
def test_a_damaged_backup_is_refused(tmp_path: Path, backup: Path, damage: str) -> None:
    changed = backup.read_bytes().replace(b"data-3", b"data-4")
    content = {"empty": b"", "no database": b"what? " * 1000, "changed": changed}
    backup.write_bytes(content[damage])
    result = run("restore", "--from", backup, "--data-directory", tmp_path / "new")
    assert result.exit_code == ExitStatus.DISK
    assert f"{backup} is damaged" in result.stderr
    assert not (tmp_path / "new").exists()


# Failures


async def test_a_failed_restore_leaves_no_files(
    tmp_path: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise DiskFullError("state.db", "write", OSError(28, "No space left on device"))

    monkeypatch.setattr(StateFile, "commit", full)
    (tmp_path / "there").mkdir()
    for name in ("new", "there"):
        result = run("restore", "--from", backup, "--data-directory", tmp_path / name)
        assert result.exit_code == ExitStatus.NODE_FAILED
        assert "No space left" in result.stderr
    assert not (tmp_path / "new").exists()
    assert list((tmp_path / "there").iterdir()) == []


@pytest.mark.parametrize("counter", ["last_session_id", "key_epoch", "epoch", "revision"])
def test_a_counter_near_its_limit_is_an_error(tmp_path: Path, counter: str) -> None:
    machine = StateMachine()
    machine.apply(1, encode_batch("n", 1, 1, 1, [encode(New(7, b"a", repeat_after_ms=0))]))
    (session,) = machine.sessions()
    owner = session if hasattr(session, counter) else machine._tables  # noqa: SLF001 - see below
    # Operations would take too long to use up the counter.
    setattr(owner, counter, 2**48 - 5 if counter == "last_session_id" else SEQUENCE_MAX - 5)
    with pytest.raises(UnsuitableError, match=r"too high|too few session ids"):
        make_member(tmp_path / "new", Identity("new", "node-1"), machine, 1, 1)
    assert not (tmp_path / "new").exists()


async def test_a_restored_disk_can_be_restored_again(tmp_path: Path, backup: Path) -> None:
    file, names = backup, set()
    for number in range(4):
        directory = tmp_path / f"life-{number}"
        names.add(restored(run("restore", "--from", file, "--data-directory", directory)))
        file = directory / "state.db"
    assert len(names) == 4
    (name,) = {read_checkpoint(file).summary.cluster_id}
    async with running([alone(file.parent, name)]) as (node,):
        assert node.machine.session_count == 12
        await node.submit(New(7, b"another"))

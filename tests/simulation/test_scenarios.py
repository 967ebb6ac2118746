"""Scripted faults in simulated clusters, and their expected effects."""

import errno
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from ritornello_cluster.checkpoints import CheckpointSettings, Done
from ritornello_cluster.consensus import messages
from ritornello_cluster.consensus.guards import ALL_GUARDS
from ritornello_cluster.consensus.member import ConsensusSettings
from ritornello_cluster.replica import ReplicaSettings
from ritornello_state import (
    Created,
    Failure,
    Phase,
    Result,
    encode,
    encode_batch,
)
from ritornello_state.errors import LimitExceeded
from ritornello_state.limits import LIMITS
from ritornello_state.operations import New, SetLimits
from tests.simulation.checks import ViolationError
from tests.simulation.clients import WORK
from tests.simulation.cluster import WAN, Cluster, Outcome, Plan, simulate
from tests.simulation.disk import Operation
from tests.simulation.node import DiskSpeed, SimNode
from tests.simulation.store import VirtualArrival, VirtualStore
from tests.state.driver import add_defect

PLAN = Plan(
    settings=ReplicaSettings(
        checkpoint=CheckpointSettings(
            interval_ms=400,
            log_bytes=5_000,
            log_bytes_max=20_000,
            chunk_bytes=1_000,
            transfer_timeout_ms=5_000,
        ),
        lease_grace_ms=1_000,
        lease_grace_max_ms=4_000,
    )
)


def play(script: Callable[[Cluster], None], seed: int = 1, plan: Plan = PLAN) -> Outcome:
    """Run a script on a healthy cluster under load, which must recover at the end."""

    def whole(cluster: Cluster) -> None:
        cluster.prepare()
        cluster.run(2)
        script(cluster)

    return simulate(seed, plan, script=whole)


def leader_of(cluster: Cluster) -> SimNode:
    leader = cluster.leader()
    assert leader is not None
    return leader


def follower_of(cluster: Cluster) -> SimNode:
    leader = leader_of(cluster)
    return next(node for node in cluster.nodes.values() if node is not leader)


def term(cluster: Cluster) -> int:
    replica = leader_of(cluster).replica
    assert replica is not None
    return replica.member.term


def test_batches_of_nodes_that_are_not_members_are_refused() -> None:
    """The leader may forget a non-member's results at any time. A retry could then apply twice."""

    def script(cluster: Cluster) -> None:
        leader = leader_of(cluster)
        assert leader.host is not None
        assert leader.replica is not None
        batch = encode_batch("node-9", 1, 0, term(cluster), [encode(New(1))])
        forward = messages.encode(messages.Forward(term(cluster), 1, 0, batch))
        leader.host.run(leader.replica.receive, "node-9", forward)
        cluster.run(1)
        windows = leader.replica.machine._tables.windows  # noqa: SLF001 - forgotten ones, too
        assert "node-9" not in windows

    play(script)


@pytest.mark.slow
def test_without_faults_there_is_no_election() -> None:
    def script(cluster: Cluster) -> None:
        before = term(cluster)
        cluster.run(20)
        assert term(cluster) == before == 1

    assert play(script).acknowledged > 500


@pytest.mark.parametrize("seed", range(4))
def test_a_follower_that_restarts_in_an_idle_cluster_is_soon_ready(seed: int) -> None:
    def script(cluster: Cluster) -> None:
        cluster.settle()
        cluster.run(60)  # until retries have ended, and all commits are on disk
        for follower in [one for one in cluster.nodes.values() if one is not leader_of(cluster)]:
            follower.kill()
            cluster.run(0.5)
            follower.start()
            cluster.run(1)
            assert follower.replica is not None
            assert follower.replica.is_ready, cluster.describe()

    play(script, seed)


def test_a_leader_whose_clock_is_ahead_does_not_advance_the_time() -> None:
    def script(cluster: Cluster) -> None:
        wrong = follower_of(cluster)
        wrong.kill()
        wrong.skew_ms = 7_200_000
        wrong.start()
        cluster.run(3)
        leader = leader_of(cluster)
        assert leader.host is not None
        assert leader.replica is not None
        before_ms = leader.replica.machine.now_ms
        leader.host.run(leader.replica.transfer, 5.0, lambda _: None, wrong.name)
        cluster.run(3)
        assert leader_of(cluster) is wrong
        assert leader.replica.machine.now_ms < before_ms + 10_000

    play(script)


def test_an_isolated_leader_is_replaced_and_steps_down() -> None:
    def script(cluster: Cluster) -> None:
        old = leader_of(cluster)
        cluster.network.isolate(old.name)
        before = cluster.acknowledged
        cluster.run(3)
        assert leader_of(cluster) is not old
        assert cluster.acknowledged > before, "the others serve"
        assert old.replica is not None
        assert not old.replica.member.is_leader
        cluster.network.heal()
        cluster.run(3)

    play(script)


@pytest.mark.slow
def test_a_follower_that_was_cut_off_comes_back_without_an_election() -> None:
    def script(cluster: Cluster) -> None:
        before, leader = term(cluster), leader_of(cluster)
        cluster.network.isolate(follower_of(cluster).name)
        cluster.run(10)
        cluster.network.heal()
        cluster.run(5)
        assert (term(cluster), leader_of(cluster)) == (before, leader)

    play(script)


def test_a_leader_whose_disk_hangs_is_replaced() -> None:
    def script(cluster: Cluster) -> None:
        old = leader_of(cluster)
        old.hang(30)
        cluster.run(6)
        assert leader_of(cluster) is not old
        before = cluster.acknowledged
        cluster.run(5)
        assert cluster.acknowledged > before + 50, "the others serve"
        cluster.run(20)
        assert leader_of(cluster) is not old

    play(script)


@pytest.mark.slow
def test_a_disk_that_hangs_briefly_causes_no_election() -> None:
    def script(cluster: Cluster) -> None:
        before, leader = term(cluster), leader_of(cluster)
        for _ in range(3):
            leader.hang(2)
            cluster.run(4)
            follower_of(cluster).hang(2)
            cluster.run(4)
        assert (term(cluster), leader_of(cluster)) == (before, leader)

    play(script)


def test_followers_whose_disks_hang_start_no_election() -> None:
    def script(cluster: Cluster) -> None:
        before, leader = term(cluster), leader_of(cluster)
        hanging = [node for node in cluster.nodes.values() if node is not leader]
        for node in hanging:
            node.hang(20)
        cluster.run(4)
        cluster.network.isolate(leader.name)
        cluster.run(10)
        assert [node.replica.member.term for node in hanging if node.replica] == [before, before]
        cluster.network.heal()

    play(script)


def test_a_leader_appends_its_own_batches_once_even_if_commits_are_slow() -> None:
    def script(cluster: Cluster) -> None:
        leader = leader_of(cluster)
        assert leader.replica is not None
        own = f"{leader.name}".encode()
        for node in cluster.nodes.values():
            if node is not leader:
                node.hang(40)
        cluster.run(35)
        log = leader.replica.member.log
        entries = [
            log.entry_at(index)[0] for index in range(log.base_index + 1, log.last_index + 1)
        ]
        batches = [command for command in entries if own in command[:20]]
        assert len(batches) == len(set(batches))
        assert leader.replica.member.is_leader

    play(script)


@pytest.mark.slow
def test_the_log_is_limited_while_checkpoints_are_late(monkeypatch: pytest.MonkeyPatch) -> None:
    commit = VirtualStore.commit

    def late(self: VirtualStore, index: int, term: int, then: Done) -> None:
        self.later(lambda: self._host.call_later(30, commit, self, index, term, then))

    def script(cluster: Cluster) -> None:
        monkeypatch.setattr(VirtualStore, "commit", late)
        cluster.run(25)
        replicas = [node.replica for node in cluster.nodes.values() if node.replica is not None]
        assert 40_000 <= max(one.member.log.size_bytes for one in replicas) < 50_000
        monkeypatch.undo()
        cluster.run(20)

    play(script)


@pytest.mark.slow
def test_a_slow_follower_is_served_soon_after_its_leader_declined() -> None:
    """A lagging follower resends a batch only if the leader has declined it."""

    def script(cluster: Cluster) -> None:
        leader, slow = leader_of(cluster).replica, follower_of(cluster)
        assert leader is not None
        assert slow.replica is not None
        slow.speed = DiskSpeed(0.3, 0.3, 0)
        cluster.run(2)
        leader.handovers.is_admitting = False  # as during a leadership transfer
        answers: list[Result] = []
        resends = slow.replica.queue.resends
        slow.replica.queue.submit(encode(New(1)), answers.append, 30.0)
        cluster.run(1)
        assert slow.replica.queue.resends > resends, "the leader declined nothing"
        leader.handovers.is_admitting = True
        leader.queue.restart()
        assert not answers
        cluster.run(3)
        assert [type(one) for one in answers] == [Created]
        slow.speed = DiskSpeed(0.001, 0.001, 0)

    play(script)


@pytest.mark.slow
@pytest.mark.parametrize("fsync_s", [0.0005, 0.4])
def test_workers_keep_their_sessions_while_commits_stall(fsync_s: float) -> None:
    settings = ReplicaSettings(
        checkpoint=CheckpointSettings(interval_ms=400),
        lease_grace_ms=1_500,
        lease_grace_max_ms=4_000,
    )
    plan = Plan(settings=settings, conditions=WAN, keeps_leases=True, workers=6)

    def script(cluster: Cluster) -> None:
        for node in cluster.nodes.values():
            node.speed = DiskSpeed(fsync_s, fsync_s, 0)
        for _ in range(6):
            for node in cluster.nodes.values():
                if node is not leader_of(cluster):
                    node.hang(3.5)
            cluster.run(9.5)

    play(script, plan=plan)


@pytest.mark.slow
def test_workers_keep_their_sessions_while_the_leader_refuses_operations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = ReplicaSettings(
        checkpoint=CheckpointSettings(interval_ms=400, log_bytes=5_000, log_bytes_max=20_000)
    )
    plan = Plan(settings=settings, keeps_leases=True, workers=6)
    later = VirtualStore.later

    def script(cluster: Cluster) -> None:
        cluster.run(13)  # until the grace period of a new leader has ended
        leader = leader_of(cluster).replica
        assert leader is not None
        until_s = cluster.world.now_s + 12
        stalled = leader.checkpoints._store  # noqa: SLF001

        def late(self: VirtualStore, then: Callable[..., object], *arguments: object) -> None:
            wait_s = until_s - cluster.world.now_s
            if self is stalled and wait_s > 0:
                self._host.call_later(wait_s, later, self, then, *arguments)
            else:
                later(self, then, *arguments)

        monkeypatch.setattr(VirtualStore, "later", late)
        closed = 0
        for _ in range(150):
            cluster.run(0.1)
            closed += not leader._accepts_batches  # noqa: SLF001
        assert closed > 30
        cluster.run(15)

    play(script, 2, plan)


@pytest.mark.slow
@pytest.mark.parametrize("has_guard", [True, False])
def test_workers_keep_their_sessions_when_all_clocks_are_corrected(has_guard: bool) -> None:
    settings = replace(PLAN.settings, lease_grace_ms=1_500)
    plan = Plan(settings=settings, keeps_leases=True, workers=6)

    def script(cluster: Cluster) -> None:
        cluster.prepare()
        cluster.run(6)
        leader = leader_of(cluster).replica
        assert leader is not None
        before_ms = leader.machine.now_ms
        cluster.world.wall_offset_s += 3_600
        cluster.run(10)
        assert 3_600_000 < leader.machine.now_ms - before_ms < 3_612_000
        assert leader.clock.steps == 1

    guards = replace(ALL_GUARDS, leases_get_grace=has_guard)
    expected = nullcontext() if has_guard else pytest.raises(ViolationError, match="lived")
    with expected:
        simulate(1, plan, guards, script)


@pytest.mark.slow
def test_sessions_are_reaped_even_if_all_disks_are_slow() -> None:
    def script(cluster: Cluster) -> None:
        leader = leader_of(cluster).replica
        assert leader is not None
        created: list[Result] = []
        ghost = leader.consumer(b"ghost")
        leader.queue.submit(encode(New(WORK, consumer=ghost)), created.append, 5.0)
        cluster.run(1)
        session = created[0]
        assert isinstance(session, Created)
        for node in cluster.nodes.values():
            node.speed = DiskSpeed(1.2, 1.2, 0)
        cluster.run(60)
        found = leader.machine.session(session.session_id)
        assert found is not None
        assert found.phase is not Phase.ACTIVE
        for node in cluster.nodes.values():
            node.speed = DiskSpeed(0.001, 0.001, 0)

    play(script, plan=replace(PLAN, workers=0))


def test_a_leader_is_elected_even_if_a_sync_takes_longer_than_an_election() -> None:
    def script(cluster: Cluster) -> None:
        for node in cluster.nodes.values():
            node.speed = DiskSpeed(1.5, 1.5, 0)
        cluster.run(2)
        before = term(cluster)
        leader = leader_of(cluster)
        leader.kill()
        cluster.run(30)
        assert before < term(cluster) < before + 8
        leader.start()
        for node in cluster.nodes.values():
            node.speed = DiskSpeed(0.001, 0.001, 0)

    play(script, plan=replace(PLAN, workers=0))


@pytest.mark.slow
@pytest.mark.parametrize("from_leader", [True, False])
def test_the_cluster_survives_a_cut_in_one_direction(from_leader: bool) -> None:
    def script(cluster: Cluster) -> None:
        leader, follower = leader_of(cluster), follower_of(cluster)
        ends = (leader.name, follower.name) if from_leader else (follower.name, leader.name)
        cluster.network.cut(*ends)
        before = cluster.acknowledged
        cluster.run(10)
        assert cluster.acknowledged > before + 50
        cluster.network.heal()
        cluster.run(3)

    play(script)


@pytest.mark.slow
@pytest.mark.parametrize("window_bytes", [1, 16 << 20])
def test_leadership_is_transferred_under_load(window_bytes: int) -> None:
    consensus = ConsensusSettings(window_bytes=window_bytes)
    plan = replace(PLAN, settings=replace(PLAN.settings, consensus=consensus))

    def script(cluster: Cluster) -> None:
        went = 0
        for _ in range(20):
            before = leader_of(cluster)
            cluster.transfer()
            cluster.run(1.5)
            went += leader_of(cluster) is not before
        assert went >= 19

    play(script, plan=plan)


def test_operations_continue_while_the_target_of_a_transfer_is_behind() -> None:
    settings = replace(PLAN.settings, consensus=ConsensusSettings(window_bytes=1_000))
    settings = replace(settings, checkpoint=CheckpointSettings())

    def script(cluster: Cluster) -> None:
        leader, behind = leader_of(cluster), follower_of(cluster)
        replica, host = leader.replica, leader.host
        assert replica is not None
        assert host is not None
        went: list[bool] = []
        behind.pause(4)
        cluster.run(1)
        before = cluster.acknowledged
        host.run(replica.transfer, 1.0, went.append, behind.name)
        cluster.run(0.9)
        assert cluster.acknowledged > before + 20, "operations continue"
        cluster.run(4)
        assert went == [False]
        host.run(replica.transfer, 1.0, went.append, behind.name)
        cluster.run(1.5)
        assert went == [False, True]
        assert leader_of(cluster) is behind

    # With this seed, few clients wait at the paused node.
    play(script, seed=7, plan=replace(PLAN, settings=settings))


def test_a_transfer_to_a_member_that_is_down_is_refused_at_once() -> None:
    def script(cluster: Cluster) -> None:
        asker, down = (one for one in cluster.nodes.values() if one is not leader_of(cluster))
        assert asker.replica is not None
        assert asker.host is not None
        cluster.kill(down)
        cluster.run(0.2)
        went: list[bool] = []
        asker.host.run(asker.replica.transfer, 10.0, went.append, down.name)
        cluster.run(0.5)
        assert went == [False]
        asker.host.run(asker.replica.transfer, 10.0, went.append, asker.name)
        cluster.run(1.5)
        assert went == [False, True]
        assert leader_of(cluster) is asker

    play(script)


def test_a_refused_transfer_does_not_end_another_one() -> None:
    """A follower requests two transfers. The second is refused while the first is in progress."""

    def script(cluster: Cluster) -> None:
        asker, slow = (one for one in cluster.nodes.values() if one is not leader_of(cluster))
        assert asker.replica is not None
        assert asker.host is not None
        slow.hang(1)
        cluster.run(0.2)
        went: list[tuple[str, bool]] = []
        for name in (slow.name, asker.name):
            told = partial(lambda name, is_done: went.append((name, is_done)), name)
            asker.host.run(asker.replica.transfer, 10.0, told, name)
        cluster.run(0.1)
        assert went == [(asker.name, False)]
        cluster.run(3)
        assert went == [(asker.name, False), (slow.name, True)]
        assert leader_of(cluster) is slow

    play(script)


@pytest.mark.slow
def test_operations_continue_after_a_transfer_to_a_node_whose_disk_hangs() -> None:
    def script(cluster: Cluster) -> None:
        leader, hanging = leader_of(cluster), follower_of(cluster)
        assert leader.replica is not None
        assert leader.host is not None
        hanging.hang(12)
        cluster.run(0.1)
        went: list[bool] = []
        leader.host.run(leader.replica.transfer, 10.0, went.append, hanging.name)
        cluster.run(4)
        assert went == [False]
        before = cluster.acknowledged
        cluster.run(4)
        assert cluster.acknowledged > before + 50
        assert leader_of(cluster) is leader

    play(script)


def test_a_restarted_node_uses_the_replicated_limits_for_its_batches() -> None:
    settings = ReplicaSettings(checkpoint=CheckpointSettings(interval_ms=500_000))

    def script(cluster: Cluster) -> None:
        leader, node = leader_of(cluster).replica, follower_of(cluster)
        assert leader is not None
        smaller = encode(SetLimits((("batch_operations", 8),)))
        leader.queue.submit(smaller, lambda _: None, 5.0)
        cluster.run(3)
        node.kill()
        cluster.run(0.5)
        node.start()
        assert node.replica is not None
        results: list[Result] = []
        for _ in range(20):
            one = encode(New(WORK, repeat_after_ms=1_000_000))
            node.replica.queue.submit(one, results.append, 5.0)
        cluster.run(5)
        assert [type(one) for one in results] == [Created] * 20

    play(script, plan=Plan(settings=settings, workers=0, writers=0))


@pytest.mark.slow
def test_a_log_that_is_kept_for_a_follower_causes_no_extra_checkpoints() -> None:
    settings = ReplicaSettings(
        checkpoint=CheckpointSettings(interval_ms=5_000, log_bytes=20_000, log_bytes_max=2_000_000)
    )

    def script(cluster: Cluster) -> None:
        leader = leader_of(cluster).replica
        assert leader is not None
        follower_of(cluster).hang(40)
        cluster.run(20)
        assert leader.member.log.size_bytes > 20_000, "the log was truncated too early"
        before = leader.checkpoints.written
        cluster.run(20)
        assert leader.checkpoints.written <= before + 8
        cluster.run(5)

    play(script, plan=Plan(settings=settings, workers=1, writers=1))


def test_a_node_that_lost_its_disk_gets_a_snapshot() -> None:
    def script(cluster: Cluster) -> None:
        follower = follower_of(cluster)
        cluster.kill(follower)
        follower.lose_disk()
        cluster.run(5)

    assert play(script).installs == 1


def test_a_node_that_lost_its_disk_needs_no_snapshot_if_the_log_is_complete() -> None:
    checkpoint = CheckpointSettings(interval_ms=10**6, log_bytes=10**9, log_bytes_max=10**9)
    plan = replace(PLAN, settings=replace(PLAN.settings, checkpoint=checkpoint))

    def script(cluster: Cluster) -> None:
        cluster.prepare()
        cluster.run(2)
        follower = follower_of(cluster)
        cluster.kill(follower)
        follower.lose_disk()
        cluster.run(5)

    assert simulate(1, plan, script=script).installs == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [True, False])
def test_a_node_that_is_down_briefly_needs_no_snapshot(
    monkeypatch: pytest.MonkeyPatch, is_busy: bool
) -> None:
    checkpoint = CheckpointSettings(interval_ms=400, log_bytes=10**7, log_bytes_max=10**8)
    plan = replace(PLAN, settings=replace(PLAN.settings, checkpoint=checkpoint))
    copy = VirtualStore.copy
    copies: list[float] = []

    def count(self: VirtualStore, then: Callable[..., None]) -> None:
        copies.append(self._world.now_s)
        copy(self, then)

    monkeypatch.setattr(VirtualStore, "copy", count)

    def script(cluster: Cluster) -> None:
        if not is_busy:
            for client in (*cluster.writers, *cluster.workers):
                client.is_active = False
            cluster.run(4)
        for _ in range(4):
            follower, leader = follower_of(cluster), leader_of(cluster).replica
            assert leader is not None
            cluster.count(follower)
            follower.kill()
            cluster.run(2)
            member = leader.member
            match_index = member.replication.progress[follower.name].match_index
            assert member.log.base_index == match_index, "the follower needs all later entries"
            assert (member.log.last_index > match_index) is is_busy
            follower.start()
            cluster.run(1.5)
            assert member.replication.progress[follower.name].match_index >= match_index

    assert play(script, plan=plan).installs == 0
    assert copies == []


@pytest.mark.slow
def test_a_snapshot_damaged_in_transit_is_sent_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write = VirtualArrival.write
    damaged: list[int] = []

    def damage(self: VirtualArrival, offset: int, data: bytes, then: Done) -> None:
        if not damaged:
            damaged.append(offset)
            data = bytes((data[0] ^ 1, *data[1:]))
        write(self, offset, data, then)

    monkeypatch.setattr(VirtualArrival, "write", damage)

    def script(cluster: Cluster) -> None:
        follower = follower_of(cluster)
        cluster.kill(follower)
        follower.lose_disk()
        cluster.run(8)
        assert follower.replica is not None
        assert follower.replica.snapshots.installs == 1

    play(script)
    assert damaged


@pytest.mark.slow
def test_a_crash_between_the_checkpoint_and_the_journal_loses_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    later = VirtualStore.later
    crashed_at: list[int] = []

    def script(cluster: Cluster) -> None:
        victim = follower_of(cluster)

        def answer(self: VirtualStore, then: Callable[..., object], *arguments: Any) -> None:
            written = victim.checkpoint_disk.contents
            if (
                self.checkpoint_disk is victim.checkpoint_disk
                and written is not None
                and len(crashed_at) < 5
            ):
                index = written[1]
                if index not in crashed_at:
                    crashed_at.append(index)
                    cluster.world.at(0.0, cluster.kill, victim, SimNode.lose_power)
                    return
            later(self, then, *arguments)

        monkeypatch.setattr(VirtualStore, "later", answer)
        cluster.run(20)

    play(script)
    assert len(crashed_at) == 5


@pytest.mark.slow
def test_a_crash_after_a_snapshot_was_installed_loses_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    install = VirtualArrival.install
    crashes: list[str] = []

    def script(cluster: Cluster) -> None:
        follower = follower_of(cluster)

        def crash(self: VirtualArrival, then: Done) -> None:
            def put(error: Any) -> None:
                if crashes:
                    then(error)
                else:
                    crashes.append(follower.name)
                    cluster.kill(follower, SimNode.lose_power)

            install(self, put)

        monkeypatch.setattr(VirtualArrival, "install", crash)
        cluster.kill(follower)
        follower.lose_disk()
        cluster.run(8)

    play(script)
    assert crashes


def test_a_state_machine_that_raises_stops_only_its_node() -> None:
    def script(cluster: Cluster) -> None:
        victim = follower_of(cluster)
        cluster.may_fail = {victim.name}
        assert victim.replica is not None
        add_defect(victim.replica.machine)
        before = cluster.acknowledged
        cluster.run(5)
        assert isinstance(cluster.failed[victim.name], RuntimeError)
        assert cluster.acknowledged > before

    play(script)


@pytest.mark.slow
@pytest.mark.parametrize("operation", [Operation.SYNC, Operation.WRITE])
@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("leads", [True, False])
def test_a_disk_that_fails_stops_its_node_and_loses_nothing(
    operation: Operation,
    number: int,
    leads: bool,
) -> None:
    def script(cluster: Cluster) -> None:
        victim = leader_of(cluster) if leads else follower_of(cluster)
        cluster.may_fail = {victim.name}
        victim.directory.fail_next(operation, number)
        cluster.run(5)
        assert victim.name in cluster.failed
        victim.directory.heal()

    play(script)


def test_a_batch_that_exceeds_a_new_limit_is_answered() -> None:
    def script(cluster: Cluster) -> None:
        follower = follower_of(cluster).replica
        leader = leader_of(cluster).replica
        assert follower is not None
        assert leader is not None
        leader.queue.submit(encode(SetLimits((("batch_bytes", 65_536),))), lambda _: None, 5.0)
        cluster.run(1)
        follower.queue.limits = LIMITS  # as if the follower had not applied the new limits yet
        results: list[Result] = []
        large = encode(New(1, None, bytes(100_000)))
        follower.queue.submit(large, results.append, 5.0)
        cluster.run(1)
        assert isinstance(results[0], LimitExceeded)

    play(script)


@pytest.mark.slow
def test_repeated_power_cuts_of_all_nodes_lose_nothing() -> None:
    def script(cluster: Cluster) -> None:
        for _ in range(6):
            cluster.inject("power_all")
            cluster.run(6)

    assert play(script).starts >= 21


@pytest.mark.parametrize("seed", range(5))
def test_a_normal_election_is_not_reported_as_an_outage(seed: int) -> None:
    def script(cluster: Cluster) -> None:
        leader_of(cluster).kill()
        for _ in range(60):
            cluster.run(0.05)
            for node in cluster.nodes.values():
                assert node.replica is None or not node.replica.outage.reason
        assert leader_of(cluster).is_up

    play(script, seed)


def cut_off(cluster: Cluster, node: SimNode) -> None:
    cluster.network.isolate(node.name)


def hang(_: Cluster, node: SimNode) -> None:
    node.hang(8)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("choose", "fault", "within_s"),
    [(leader_of, cut_off, 2.2), (follower_of, cut_off, 2.2), (follower_of, hang, 3.2)],
)
def test_a_node_that_cannot_serve_refuses_requests_and_logs_it_once(
    caplog: pytest.LogCaptureFixture,
    choose: Callable[[Cluster], SimNode],
    fault: Callable[[Cluster, SimNode], None],
    within_s: float,
) -> None:
    def script(cluster: Cluster) -> None:
        node = choose(cluster)
        replica = node.replica
        assert replica is not None
        fault(cluster, node)
        cluster.run(within_s)
        assert replica.outage.reason
        answers: list[Result] = []
        replica.queue.submit(encode(New(1)), answers.append, 30.0)
        replica.queue.read(answers.append, 30.0)
        assert [one.code for one in answers if isinstance(one, Failure)] == ["no_leader"] * 2
        cluster.run(5)
        cluster.network.heal()
        cluster.run(3)
        assert not replica.outage.reason
        replica.queue.submit(encode(New(1)), answers.append, 30.0)
        cluster.run(1)
        assert isinstance(answers[-1], Created)
        said = [one.message for one in caplog.records if " requests" in one.message]
        assert [one.startswith(f"{node.name} refuses requests: ") for one in said] == [True, False]

    play(script)

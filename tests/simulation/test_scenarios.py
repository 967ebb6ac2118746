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
from tests.simulation.cluster import WAN, Cluster, Plan, simulated
from tests.simulation.disk import Operation
from tests.simulation.node import DiskSpeed, SimNode
from tests.simulation.scripts import (
    PLAN,
    ask_for_transfer,
    copies_made,
    follower_of,
    followers_of,
    hang,
    healthy_cluster,
    leader_of,
    play,
    replace_disk,
    replica_of,
    set_fsync_time,
    term,
)
from tests.simulation.store import VirtualArrival, VirtualStore
from tests.state.driver import add_defect


@pytest.mark.slow
def test_batches_of_nodes_that_are_not_members_are_refused() -> None:
    """The leader may forget a non-member's results at any time. A retry could then apply twice."""

    with healthy_cluster() as cluster:
        leader = leader_of(cluster)
        assert leader.host is not None
        assert leader.replica is not None
        batch = encode_batch("node-9", 1, 0, term(cluster), [encode(New(1))])
        forward = messages.encode(messages.Forward(term(cluster), 1, 0, batch))
        leader.host.run(leader.replica.receive, "node-9", forward)
        cluster.run(1)
        windows = leader.replica.machine._tables.windows  # noqa: SLF001 - forgotten ones, too
        assert "node-9" not in windows


@pytest.mark.slow
def test_without_faults_there_is_no_election() -> None:
    with healthy_cluster() as cluster:
        before = term(cluster)
        cluster.run(20)
        assert term(cluster) == before == 1
    assert cluster.outcome().acknowledged > 500


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_follower_that_restarts_in_an_idle_cluster_is_soon_ready(seed: int) -> None:
    with healthy_cluster(seed) as cluster:
        cluster.settle()
        cluster.run(60)  # until retries have ended, and all commits are on disk
        for follower in followers_of(cluster):
            follower.kill()
            cluster.run(0.5)
            follower.start()
            cluster.run(1)
            assert replica_of(follower).is_ready, cluster.describe()


@pytest.mark.slow
def test_a_leader_whose_clock_is_ahead_does_not_advance_the_time() -> None:
    with healthy_cluster() as cluster:
        wrong = follower_of(cluster)
        wrong.kill()
        wrong.skew_ms = 7_200_000
        wrong.start()
        cluster.run(3)
        leader = leader_of(cluster)
        before_ms = replica_of(leader).machine.now_ms
        ask_for_transfer(leader, wrong, lambda _: None, 5.0)
        cluster.run(3)
        assert leader_of(cluster) is wrong
        assert replica_of(leader).machine.now_ms < before_ms + 10_000


@pytest.mark.slow
def test_an_isolated_leader_is_replaced_and_steps_down() -> None:
    with healthy_cluster() as cluster:
        old = leader_of(cluster)
        cluster.network.isolate(old.name)
        before = cluster.acknowledged
        cluster.run(3)
        assert leader_of(cluster) is not old
        assert cluster.acknowledged > before, "the others serve"
        assert not replica_of(old).member.is_leader
        cluster.network.heal()
        cluster.run(3)


@pytest.mark.slow
def test_a_follower_that_was_cut_off_comes_back_without_an_election() -> None:
    with healthy_cluster() as cluster:
        before, leader = term(cluster), leader_of(cluster)
        cluster.network.isolate(follower_of(cluster).name)
        cluster.run(10)
        cluster.network.heal()
        cluster.run(5)
        assert (term(cluster), leader_of(cluster)) == (before, leader)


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
    with healthy_cluster() as cluster:
        before, leader = term(cluster), leader_of(cluster)
        for _ in range(3):
            leader.hang(2)
            cluster.run(4)
            follower_of(cluster).hang(2)
            cluster.run(4)
        assert (term(cluster), leader_of(cluster)) == (before, leader)


@pytest.mark.slow
def test_followers_whose_disks_hang_start_no_election() -> None:
    with healthy_cluster() as cluster:
        before, leader = term(cluster), leader_of(cluster)
        hanging = followers_of(cluster)
        for node in hanging:
            node.hang(20)
        cluster.run(4)
        cluster.network.isolate(leader.name)
        cluster.run(10)
        assert [node.replica.member.term for node in hanging if node.replica] == [before, before]
        cluster.network.heal()


@pytest.mark.slow
def test_a_leader_appends_its_own_batches_once_even_if_commits_are_slow() -> None:
    with healthy_cluster() as cluster:
        leader = leader_of(cluster)
        own = leader.name.encode()
        for node in followers_of(cluster):
            node.hang(40)
        cluster.run(35)
        log = replica_of(leader).member.log
        entries = [
            log.entry_at(index)[0] for index in range(log.base_index + 1, log.last_index + 1)
        ]
        batches = [command for command in entries if own in command[:20]]
        assert len(batches) == len(set(batches))
        assert replica_of(leader).member.is_leader


@pytest.mark.slow
def test_the_log_is_limited_while_checkpoints_are_late(monkeypatch: pytest.MonkeyPatch) -> None:
    commit = VirtualStore.commit

    def late(self: VirtualStore, index: int, term: int, then: Done) -> None:
        self.later(lambda: self._host.call_later(30, commit, self, index, term, then))

    with healthy_cluster() as cluster:
        monkeypatch.setattr(VirtualStore, "commit", late)
        cluster.run(25)
        replicas = [node.replica for node in cluster.nodes.values() if node.replica is not None]
        assert 40_000 <= max(one.member.log.size_bytes for one in replicas) < 50_000
        monkeypatch.undo()
        cluster.run(20)


@pytest.mark.slow
def test_a_slow_follower_is_served_soon_after_its_leader_declined() -> None:
    """A lagging follower resends a batch only if the leader has declined it."""

    with healthy_cluster() as cluster:
        leader, slow = replica_of(leader_of(cluster)), follower_of(cluster)
        assert slow.replica is not None
        slow.speed = DiskSpeed(0.3, 0.3, 0)
        cluster.run(2)
        leader.leadership_transfer.is_admitting = False  # as during a leadership transfer
        answers: list[Result] = []
        resends = slow.replica.queue.resends
        slow.replica.queue.submit(encode(New(1)), answers.append, 30.0)
        cluster.run(1)
        assert slow.replica.queue.resends > resends, "the leader declined nothing"
        leader.leadership_transfer.is_admitting = True
        leader.queue.restart()
        assert not answers
        cluster.run(3)
        assert [type(one) for one in answers] == [Created]
        slow.speed = DiskSpeed(0.001, 0.001, 0)


@pytest.mark.slow
@pytest.mark.parametrize("fsync_s", [0.0005, 0.4])
def test_workers_keep_their_sessions_while_commits_stall(fsync_s: float) -> None:
    settings = ReplicaSettings(
        checkpoint=CheckpointSettings(interval_ms=400),
        lease_grace_ms=1_500,
        lease_grace_max_ms=4_000,
    )
    plan = Plan(settings=settings, conditions=WAN, keeps_leases=True, workers=6)

    with healthy_cluster(plan=plan) as cluster:
        set_fsync_time(cluster, fsync_s)
        for _ in range(6):
            for node in followers_of(cluster):
                node.hang(3.5)
            cluster.run(9.5)


@pytest.mark.slow
def test_workers_keep_their_sessions_while_the_leader_refuses_operations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = ReplicaSettings(
        checkpoint=CheckpointSettings(interval_ms=400, log_bytes=5_000, log_bytes_max=20_000)
    )
    plan = Plan(settings=settings, keeps_leases=True, workers=6)
    later = VirtualStore.later

    with healthy_cluster(2, plan) as cluster:
        cluster.run(13)  # until the grace period of a new leader has ended
        leader = replica_of(leader_of(cluster))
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


@pytest.mark.slow
@pytest.mark.parametrize("has_guard", [True, False])
def test_workers_keep_their_sessions_when_all_clocks_are_corrected(has_guard: bool) -> None:
    settings = replace(PLAN.settings, lease_grace_ms=1_500)
    plan = Plan(settings=settings, keeps_leases=True, workers=6)

    guards = replace(ALL_GUARDS, leases_get_grace=has_guard)
    expected = nullcontext() if has_guard else pytest.raises(ViolationError, match="lived")
    with expected, simulated(1, plan, guards) as cluster:
        cluster.prepare()
        cluster.run(6)
        leader = replica_of(leader_of(cluster))
        before_ms = leader.machine.now_ms
        cluster.world.wall_offset_s += 3_600
        cluster.run(10)
        assert 3_600_000 < leader.machine.now_ms - before_ms < 3_612_000
        assert leader.clock.steps == 1


@pytest.mark.slow
def test_sessions_are_reaped_even_if_all_disks_are_slow() -> None:
    with healthy_cluster(plan=replace(PLAN, workers=0)) as cluster:
        leader = replica_of(leader_of(cluster))
        created: list[Result] = []
        ghost = leader.consumer(b"ghost")
        leader.queue.submit(encode(New(WORK, consumer=ghost)), created.append, 5.0)
        cluster.run(1)
        session = created[0]
        assert isinstance(session, Created)
        set_fsync_time(cluster, 1.2)
        cluster.run(60)
        found = leader.machine.session(session.session_id)
        assert found is not None
        assert found.phase is not Phase.ACTIVE
        set_fsync_time(cluster, 0.001)


@pytest.mark.slow
def test_a_leader_is_elected_even_if_a_sync_takes_longer_than_an_election() -> None:
    with healthy_cluster(plan=replace(PLAN, workers=0)) as cluster:
        set_fsync_time(cluster, 1.5)
        cluster.run(2)
        before = term(cluster)
        leader = leader_of(cluster)
        leader.kill()
        cluster.run(30)
        assert before < term(cluster) < before + 8
        leader.start()
        set_fsync_time(cluster, 0.001)


@pytest.mark.slow
@pytest.mark.parametrize("from_leader", [True, False])
def test_the_cluster_survives_a_cut_in_one_direction(from_leader: bool) -> None:
    with healthy_cluster() as cluster:
        leader, follower = leader_of(cluster), follower_of(cluster)
        ends = (leader.name, follower.name) if from_leader else (follower.name, leader.name)
        cluster.network.cut(*ends)
        before = cluster.acknowledged
        cluster.run(10)
        assert cluster.acknowledged > before + 50
        cluster.network.heal()
        cluster.run(3)


@pytest.mark.slow
@pytest.mark.parametrize("window_bytes", [1, 16 << 20])
def test_leadership_is_transferred_under_load(window_bytes: int) -> None:
    consensus = ConsensusSettings(window_bytes=window_bytes)
    plan = replace(PLAN, settings=replace(PLAN.settings, consensus=consensus))

    with healthy_cluster(plan=plan) as cluster:
        went = 0
        for _ in range(20):
            before = leader_of(cluster)
            cluster.transfer()
            cluster.run(1.5)
            went += leader_of(cluster) is not before
        assert went >= 19


@pytest.mark.slow
def test_operations_continue_while_the_target_of_a_transfer_is_behind() -> None:
    settings = replace(PLAN.settings, consensus=ConsensusSettings(window_bytes=1_000))
    settings = replace(settings, checkpoint=CheckpointSettings())

    # With this seed, few clients wait at the paused node.
    with healthy_cluster(seed=7, plan=replace(PLAN, settings=settings)) as cluster:
        leader, behind = leader_of(cluster), follower_of(cluster)
        went: list[bool] = []
        behind.pause(4)
        cluster.run(1)
        before = cluster.acknowledged
        ask_for_transfer(leader, behind, went.append, 1.0)
        cluster.run(0.9)
        assert cluster.acknowledged > before + 20, "operations continue"
        cluster.run(4)
        assert went == [False]
        ask_for_transfer(leader, behind, went.append, 1.0)
        cluster.run(1.5)
        assert went == [False, True]
        assert leader_of(cluster) is behind


@pytest.mark.slow
def test_a_transfer_to_a_member_that_is_down_is_refused_at_once() -> None:
    with healthy_cluster() as cluster:
        asker, down = followers_of(cluster)
        cluster.kill(down)
        cluster.run(0.2)
        went: list[bool] = []
        ask_for_transfer(asker, down, went.append)
        cluster.run(0.5)
        assert went == [False]
        ask_for_transfer(asker, asker, went.append)
        cluster.run(1.5)
        assert went == [False, True]
        assert leader_of(cluster) is asker


@pytest.mark.slow
def test_a_refused_transfer_does_not_end_another_one() -> None:
    """A follower requests two transfers. The second is refused while the first is in progress."""

    with healthy_cluster() as cluster:
        asker, slow = followers_of(cluster)
        slow.hang(1)
        cluster.run(0.2)
        went: list[tuple[str, bool]] = []
        for target in (slow, asker):
            told = partial(lambda name, is_done: went.append((name, is_done)), target.name)
            ask_for_transfer(asker, target, told)
        cluster.run(0.1)
        assert went == [(asker.name, False)]
        cluster.run(3)
        assert went == [(asker.name, False), (slow.name, True)]
        assert leader_of(cluster) is slow


@pytest.mark.slow
def test_operations_continue_after_a_transfer_to_a_node_whose_disk_hangs() -> None:
    with healthy_cluster() as cluster:
        leader, hanging = leader_of(cluster), follower_of(cluster)
        hang(cluster, hanging, 12)
        cluster.run(0.1)
        went: list[bool] = []
        ask_for_transfer(leader, hanging, went.append)
        cluster.run(4)
        assert went == [False]
        before = cluster.acknowledged
        cluster.run(4)
        assert cluster.acknowledged > before + 50
        assert leader_of(cluster) is leader


@pytest.mark.slow
def test_a_restarted_node_uses_the_replicated_limits_for_its_batches() -> None:
    settings = ReplicaSettings(checkpoint=CheckpointSettings(interval_ms=500_000))

    with healthy_cluster(plan=Plan(settings=settings, workers=0, writers=0)) as cluster:
        leader, node = replica_of(leader_of(cluster)), follower_of(cluster)
        smaller = encode(SetLimits((("batch_operations", 8),)))
        leader.queue.submit(smaller, lambda _: None, 5.0)
        cluster.run(3)
        node.kill()
        cluster.run(0.5)
        node.start()
        results: list[Result] = []
        for _ in range(20):
            one = encode(New(WORK, repeat_after_ms=1_000_000))
            replica_of(node).queue.submit(one, results.append, 5.0)
        cluster.run(5)
        assert [type(one) for one in results] == [Created] * 20


@pytest.mark.slow
def test_a_log_that_is_kept_for_a_follower_causes_no_extra_checkpoints() -> None:
    settings = ReplicaSettings(
        checkpoint=CheckpointSettings(interval_ms=5_000, log_bytes=20_000, log_bytes_max=2_000_000)
    )

    with healthy_cluster(plan=Plan(settings=settings, workers=1, writers=1)) as cluster:
        leader = replica_of(leader_of(cluster))
        follower_of(cluster).hang(40)
        cluster.run(20)
        assert leader.member.log.size_bytes > 20_000, "the log was truncated too early"
        before = leader.checkpoints.written
        cluster.run(20)
        assert leader.checkpoints.written <= before + 8
        cluster.run(5)


def test_a_node_that_lost_its_disk_gets_a_snapshot() -> None:
    with healthy_cluster() as cluster:
        replace_disk(cluster, follower_of(cluster))
        cluster.run(5)
    assert cluster.outcome().installs == 1


@pytest.mark.slow
def test_a_node_that_lost_its_disk_needs_no_snapshot_if_the_log_is_complete() -> None:
    checkpoint = CheckpointSettings(interval_ms=10**6, log_bytes=10**9, log_bytes_max=10**9)
    plan = replace(PLAN, settings=replace(PLAN.settings, checkpoint=checkpoint))

    with healthy_cluster(plan=plan) as cluster:
        replace_disk(cluster, follower_of(cluster))
        cluster.run(5)
    assert cluster.outcome().installs == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [True, False])
def test_a_node_that_is_down_briefly_needs_no_snapshot(
    monkeypatch: pytest.MonkeyPatch, is_busy: bool
) -> None:
    checkpoint = CheckpointSettings(interval_ms=400, log_bytes=10**7, log_bytes_max=10**8)
    plan = replace(PLAN, settings=replace(PLAN.settings, checkpoint=checkpoint))
    copies = copies_made(monkeypatch)

    with healthy_cluster(plan=plan) as cluster:
        if not is_busy:
            for client in (*cluster.writers, *cluster.workers):
                client.is_active = False
            cluster.run(4)
        for _ in range(4):
            follower, leader = follower_of(cluster), replica_of(leader_of(cluster))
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
    assert cluster.outcome().installs == 0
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

    with healthy_cluster() as cluster:
        follower = follower_of(cluster)
        replace_disk(cluster, follower)
        cluster.run(8)
        assert replica_of(follower).snapshots.installs == 1
    assert damaged


@pytest.mark.slow
def test_a_crash_between_the_checkpoint_and_the_journal_loses_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    later = VirtualStore.later
    crashed_at: list[int] = []

    with healthy_cluster() as cluster:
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
    assert len(crashed_at) == 5


@pytest.mark.slow
def test_a_crash_after_a_snapshot_was_installed_loses_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    install = VirtualArrival.install
    crashes: list[str] = []

    with healthy_cluster() as cluster:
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
        replace_disk(cluster, follower)
        cluster.run(8)
    assert crashes


@pytest.mark.slow
def test_a_state_machine_that_raises_stops_only_its_node() -> None:
    with healthy_cluster() as cluster:
        victim = follower_of(cluster)
        cluster.may_fail = {victim.name}
        add_defect(replica_of(victim).machine)
        before = cluster.acknowledged
        cluster.run(5)
        assert isinstance(cluster.failed[victim.name], RuntimeError)
        assert cluster.acknowledged > before


@pytest.mark.slow
@pytest.mark.parametrize("operation", [Operation.SYNC, Operation.WRITE])
@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
@pytest.mark.parametrize("leads", [True, False])
def test_a_disk_that_fails_stops_its_node_and_loses_nothing(
    operation: Operation,
    number: int,
    leads: bool,
) -> None:
    with healthy_cluster() as cluster:
        victim = leader_of(cluster) if leads else follower_of(cluster)
        cluster.may_fail = {victim.name}
        victim.directory.fail_next(operation, number)
        cluster.run(5)
        assert victim.name in cluster.failed
        victim.directory.heal()


@pytest.mark.slow
def test_a_batch_that_exceeds_a_new_limit_is_answered() -> None:
    with healthy_cluster() as cluster:
        follower = replica_of(follower_of(cluster))
        leader = replica_of(leader_of(cluster))
        leader.queue.submit(encode(SetLimits((("batch_bytes", 65_536),))), lambda _: None, 5.0)
        cluster.run(1)
        follower.queue.limits = LIMITS  # as if the follower had not applied the new limits yet
        results: list[Result] = []
        large = encode(New(1, None, bytes(100_000)))
        follower.queue.submit(large, results.append, 5.0)
        cluster.run(1)
        assert isinstance(results[0], LimitExceeded)


@pytest.mark.slow
def test_repeated_power_cuts_of_all_nodes_lose_nothing() -> None:
    with healthy_cluster() as cluster:
        for _ in range(6):
            cluster.inject("power_all")
            cluster.run(6)
    assert cluster.outcome().starts >= 21


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_a_normal_election_is_not_reported_as_an_outage(seed: int) -> None:
    with healthy_cluster(seed) as cluster:
        leader_of(cluster).kill()
        for _ in range(60):
            cluster.run(0.05)
            for node in cluster.nodes.values():
                assert node.replica is None or not node.replica.outage.reason
        assert leader_of(cluster).is_up


def cut_off(cluster: Cluster, node: SimNode) -> None:
    cluster.network.isolate(node.name)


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
    with healthy_cluster() as cluster:
        node = choose(cluster)
        replica = replica_of(node)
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

"""Nodes are evicted, killed, replaced, added and removed, under load."""

import itertools

import pytest

from tests.kubernetes import readme
from tests.kubernetes.release import (
    NODES,
    evict,
    follow_notes,
    kill,
    load,
    members,
    pods,
    ritornello,
    settle,
    undisturbed,
)
from tests.kubernetes.shell import get, inside, kubectl, until

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("installed")]

UPGRADE = "helm upgrade ritornello helm/ritornello --namespace work --reset-then-reuse-values"


def test_the_commands_of_the_notes_reach_the_cluster():
    assert "leader" in follow_notes("ritornello")


@pytest.mark.parametrize(("first", "leader"), list(itertools.permutations(range(3), 2)))
def test_the_leader_can_be_evicted_right_after_another_node(first, leader):
    until(lambda: ritornello(f"transfer ritornello-{leader}"))
    before = pods()
    with undisturbed():
        evict(f"ritornello-{first}")
        evict(f"ritornello-{leader}")
        settle()
    assert len(pods().items() - before.items()) == 2


def test_a_killed_leader_loses_nothing():
    [leader] = [one["id"] for one in members() if one["leader"]]
    with load("client", "http") as report:
        kill(leader)
        until(lambda: get(f"pod {leader}")["status"]["containerStatuses"][0]["restartCount"])
        settle()
    assert report["client"]["errors"] == []


def test_an_upgrade_replaces_all_pods():
    before = pods()
    with undisturbed():
        readme.upgrade({"podLabels": {"team": "orders"}})
        settle()
    assert not pods().items() & before.items()
    assert len(pods("--selector team=orders")) == 3


def test_the_cluster_grows_and_shrinks():
    before = pods()
    with undisturbed():
        readme.run("Change the number of nodes", 0)
        settle(5)
        inside("helm rollback ritornello --namespace work")
        settle(3)
        readme.run("Change the number of nodes", 0)  # the new pods get their old volumes
        readme.run("Upgrade", 0)  # keeps the number
        settle(5)
        inside(f"{UPGRADE} --set replicas=3")
        settle(3)
    assert pods() == before


def test_members_return_after_an_upgrade_that_only_removed_them():
    job = "helm template ritornello helm/ritornello --namespace work --values mine.yaml"
    job += " --set replicas=1 --show-only templates/members.yaml | sed -n '/^apiVersion: batch/,$p'"
    with load("client"):
        inside(f"{job} | kubectl --namespace work create --filename -")
        kubectl("wait job/ritornello-members --for=condition=complete --timeout=3m")
        until(lambda: len(members()) == 1)
        inside(UPGRADE)
        settle()


@pytest.mark.parametrize("count", [5, 1])
def test_the_repair_after_kubectl_scale_lasts(count):
    kubectl(f"scale statefulset/ritornello --replicas={count}")
    until(lambda: len(pods()) == count)
    readme.run("After kubectl scale", 0)
    settle()
    owners = get("statefulset ritornello --show-managed-fields")["metadata"]["managedFields"]
    assert "scale" not in {one.get("subresource") for one in owners}  # it would block upgrades


def test_a_lost_volume_is_replaced():
    before = get("pvc data-ritornello-1")["spec"]["volumeName"]
    with undisturbed():
        readme.run("Replace a volume", 0)
        settle()
    assert get("pvc data-ritornello-1")["spec"]["volumeName"] != before
    inside("helm test ritornello --namespace work")


def test_volumes_can_be_enlarged():
    before = pods()
    with undisturbed():
        readme.run("Change the volumes", 0)
        readme.add_values({"persistence": {"size": "20Gi"}})
        readme.run("Change the volumes", 1)
        kubectl("rollout status statefulset/ritornello")
    claims = get(f"pvc {NODES}")["items"] + get("sts ritornello")["spec"]["volumeClaimTemplates"]
    assert {one["spec"]["resources"]["requests"]["storage"] for one in claims} == {"20Gi"}
    assert pods() == before

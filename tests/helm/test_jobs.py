"""No job of the chart waits or stays for ever."""

import pytest

from tests.helm.examples import ALL_OBJECTS, COMPONENT, objects_with
from tests.helm.rendering import of_kind, render

pytestmark = pytest.mark.slow


def jobs_with(**values):
    """The jobs and the test's pod, by component."""
    objects = objects_with(**values)
    jobs = of_kind(objects, "Job") + of_kind(objects, "Pod")
    return {job["metadata"]["labels"][COMPONENT]: job for job in jobs}


def test_each_job_has_a_deadline():
    deadlines = {name: job["spec"]["activeDeadlineSeconds"] for name, job in jobs_with().items()}
    assert deadlines == {"members": 280, "test": 300, "check": 3600, "backup": 21600}
    for job in jobs_with(jobs={"activeDeadlineSeconds": 1_000_000}).values():
        assert job["spec"]["activeDeadlineSeconds"] == 1_000_000


def test_a_job_can_have_its_own_deadline():
    def deadlines(**jobs):
        found = jobs_with(jobs=jobs)
        return {name: job["spec"]["activeDeadlineSeconds"] for name, job in found.items()}

    assert deadlines(deadlineSeconds={"members": 600}) == deadlines() | {"members": 600}
    own = {"test": 1, "check": 2, "backup": 3_000_000}
    assert deadlines(deadlineSeconds=own, activeDeadlineSeconds=9) == own | {"members": 9}
    with pytest.raises(Exception, match="backups"):
        deadlines(deadlineSeconds={"backups": 1})


@pytest.mark.parametrize("first", [0, -5])
def test_argo_cd_checks_between_the_nodes_and_the_workers(first):
    wave = "argocd.argoproj.io/sync-wave"
    later = {}
    for manifest in render(
        ALL_OBJECTS | {"commonAnnotations": {wave: str(first)} if first else {}}
    ):
        annotations = manifest["metadata"].get("annotations", {})
        if offset := int(annotations.get(wave, 0)) - first:
            later[annotations.get("argocd.argoproj.io/hook", manifest["kind"])] = offset
    last = "Deployment ScaledObject TriggerAuthentication Ingress CronJob PersistentVolumeClaim"
    assert later == {"Sync": 1} | dict.fromkeys(last.split(), 2)
    assert jobs_with()["members"]["metadata"]["annotations"]["argocd.argoproj.io/hook"] == "PreSync"


def test_the_job_for_members_starts_without_its_secrets():
    [volume] = jobs_with()["members"]["spec"]["template"]["spec"]["volumes"]
    assert [source["secret"]["optional"] for source in volume["projected"]["sources"]] == [True] * 2


def test_hooks_are_removed_although_uninstall_ignores_them():
    jobs = jobs_with()
    assert "hook-succeeded" in jobs["test"]["metadata"]["annotations"]["helm.sh/hook-delete-policy"]
    for name in ("members", "check"):
        assert jobs[name]["spec"]["ttlSecondsAfterFinished"] == 86400

"""The chart works under a platform's policy, in Argo CD's order, and with `helm template`."""

import base64
import os
from itertools import groupby
from pathlib import Path

import pytest
import yaml

from tests.kubernetes import readme
from tests.kubernetes.release import URL, admin_token, pods, ritornello
from tests.kubernetes.shell import CommandError, get, inside, kubectl, until

pytestmark = pytest.mark.live

POLICY = Path(__file__).with_name("policy.yaml")


@pytest.fixture(autouse=True)
def empty_namespace(directory):  # noqa: ARG001
    inside("kubectl delete namespace work --ignore-not-found; kubectl create namespace work")
    until(lambda: get("serviceaccount default"))
    Path("mine.yaml").write_text(yaml.safe_dump(readme.values("Install")))


def apply(*manifests):
    Path("applied.yaml").write_text(yaml.safe_dump_all(manifests))
    kubectl("apply --filename applied.yaml")


def outcome(job):
    """`Complete` or `Failed`, when the job has ended."""

    def find_ends():
        conditions = get(f"job {job}")["status"].get("conditions", ())
        return {condition["type"] for condition in conditions} & {"Complete", "Failed"}

    return until(find_ends).pop()


def stage_of(manifest):
    annotations = manifest["metadata"].get("annotations", {})
    is_early = annotations.get("argocd.argoproj.io/hook") == "PreSync"
    return not is_early, int(annotations.get("argocd.argoproj.io/sync-wave", 0))


def sync(*more):
    """Apply hooks and waves in Argo CD's order. Returns the log of a failed hook."""
    text = inside("helm template ritornello helm/ritornello -n work -f mine.yaml --skip-tests")
    manifests = sorted([*more, *filter(None, yaml.safe_load_all(text))], key=stage_of)
    for _, (*stage,) in groupby(manifests, stage_of):
        names = [(manifest["kind"], manifest["metadata"]["name"]) for manifest in stage]
        for kind, name in names:
            if kind == "Job":
                kubectl(f"delete job {name} --ignore-not-found")
        apply(*stage)

        for kind, name in names:
            if kind == "Job" and outcome(name) == "Failed":
                return kubectl(f"logs job/{name}")
            if kind in {"StatefulSet", "Deployment"}:
                kubectl(f"rollout status {kind.lower()}/{name} --timeout 5m")
    return None


def make_secret():
    readme.run("Argo CD and helm template", 0)
    readme.add_values(readme.values("Argo CD and helm template"))
    return get("secret ritornello-auth")


def test_all_jobs_run_under_a_policy_and_none_outlives_the_release():
    inside(f"kubectl apply --filename {POLICY}; kubectl label namespace work rules=strict")
    until(lambda: "team is missing" in kubectl("run bare --image none --dry-run=server || true"))
    allowed = readme.values("Labels and sidecars")
    readme.add_values(allowed | readme.values("Backups"))
    assert "Succeeded" in readme.run("Install", 1)
    before = pods()

    refused = {"podAnnotations": {"linkerd.io/inject": "enabled"}, "activeDeadlineSeconds": 5}
    with pytest.raises(CommandError, match="pre-upgrade hooks failed"):
        readme.upgrade({"jobs": refused})
    assert outcome("ritornello-members") == "Failed"
    assert "a sidecar would keep this pod running" in readme.run("Troubleshooting", 0)

    readme.upgrade({"jobs": allowed["jobs"] | {"activeDeadlineSeconds": 0}})
    readme.run("Backups", 0)
    assert pods() == before

    readme.run("Uninstall", 0)
    if os.environ.get("HELM") == "3":
        kubectl("delete pod ritornello-test")  # as the page says
    until(lambda: get("pods,jobs")["items"] == [])


def test_the_first_sync_brings_the_charts_secret():
    assert sync() is None
    assert "leader" in ritornello("status")


def test_a_sync_brings_an_existing_secret():
    secret = make_secret() | {"metadata": {"name": "ritornello-auth"}}
    kubectl("delete secret ritornello-auth")
    assert sync(secret) is None
    before = pods()
    assert sync(secret) is None

    # Without their Secrets, hooks that have work to do fail, and do not wait.
    readme.add_values({"replicas": 1, "auth": {"existingSecret": "later"}})
    assert "the Secret later does not exist yet" in sync()
    app = {
        "image": get("pod ritornello-0")["spec"]["containers"][0]["image"],
        "app": "shop:app",
        "tokenSecret": "later",
        "env": [{"name": "PYTHONPATH", "value": "/code"}],
        "volumes": [{"name": "code", "configMap": {"name": "code"}}],
        "volumeMounts": [{"name": "code", "mountPath": "/code"}],
    }
    kubectl("create configmap code --from-file examples/kubernetes/shop.py")
    readme.add_values({"replicas": 3, "auth": {"existingSecret": "ritornello-auth"}})
    readme.add_values({"workers": {"shop": app}})
    assert "requires a token" in sync()
    assert get("deployments")["items"] == []
    assert pods() == before

    # The check comes after a Secret of the same sync.
    token = {"metadata": {"name": "later"}, "data": {"token": secret["data"]["admin-token"]}}
    assert sync(secret | token) is None


def test_a_template_can_be_applied_twice():
    secret = make_secret()
    readme.run("Argo CD and helm template", 1)
    before, token = pods(), admin_token("ritornello-auth")
    ritornello("new ship --key order-1 --data 'ship it'", token)

    readme.add_values({"podLabels": {"team": "orders"}})
    readme.run("Argo CD and helm template", 1)

    assert not pods().items() & before.items()
    assert ritornello("sessions show ship/order-1 --data", token) == "ship it"
    metrics_token = base64.b64decode(secret["data"]["metrics-token"]).decode()
    inside(f"curl -fsS --oauth2-bearer $TOKEN {URL}/metrics", TOKEN=metrics_token)

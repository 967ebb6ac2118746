"""Values that add the user's own parts to the pods, and upgrades from charts without them."""

import base64
import shutil

import kubernetes_validate
import pytest
import yaml
from helm_python import Chart
from helm_python.errors import HelmError

from ritornello_api.security.tokens_file import parse_file
from tests.helm.examples import KUBERNETES, TOKEN
from tests.helm.kubernetes import api_server, helm_for
from tests.helm.rendering import CHART, NAMESPACE, RELEASE, of_kind, only, render, render_texts
from tests.kubernetes import readme

pytestmark = pytest.mark.slow

EVERYTHING = {
    "global": {"imageRegistry": "registry.example.org/", "imagePullSecrets": ["b", {"name": "c"}]},
    "image": {"pullSecrets": ["a"]},
    "extraEnvFrom": [{"secretRef": {"name": "tracing"}}],
    "extraVolumes": [{"name": "scratch", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
    "extraContainers": [{"name": "agent", "image": "agent"}],
    "extraInitContainers": [{"name": "first", "image": "first"}],
    "serviceAccount": {"create": True, "annotations": {"role": "backups"}},
    "separateMachines": True,
    "affinity": {"nodeAffinity": {}, "podAntiAffinity": {}},
    "persistence": {
        "labels": {"team": "orders"},
        "annotations": {"snapshots": "daily"},
        "whenDeleted": "Delete",
    },
    "backup": {"schedule": "@daily", "upload": {"image": "copier", "args": ["copy"]}},
    "workers": {},
    "commonLabels": {"team": "orders"},
    "commonAnnotations": {"owner": "orders"},
    "jobs": {"podLabels": {"mesh": "off"}, "podAnnotations": {"mesh": "off"}},
}
# Older charts lack these values, and `helm upgrade --reuse-values` does not add them.
NEW = {
    "": {*EVERYTHING, "standby", "recover"} - {"image", "affinity", "persistence", "backup"},
    "persistence": ["labels", "annotations", "whenDeleted"],
    "backup": ["upload", "s3", "s3Secret", "history"],
    "networkPolicy": ["peers"],
    "auth": ["groups"],
    "ingress": ["proxyPort"],
}


@pytest.fixture(scope="module")
def everything():
    return render(EVERYTHING)


def pod_of(manifests):
    return only(manifests, "StatefulSet")["spec"]["template"]["spec"]


def backup_of(manifests):
    return only(manifests, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]


def test_kubernetes_takes_all_additions(everything):
    for version in KUBERNETES:
        for one in everything:
            kubernetes_validate.validate(one, version, strict=True)


def test_an_upgrade_that_reuses_older_values_changes_nothing(tmp_path):
    shutil.copytree(CHART, tmp_path / "chart")
    path = tmp_path / "chart" / "values.yaml"
    values = yaml.safe_load(path.read_text())
    for group, names in NEW.items():
        for name in names:
            del (values[group] if group else values)[name]
    path.write_text(yaml.safe_dump(values))

    texts = Chart.load(tmp_path / "chart").render({}, name="ritornello", namespace="work")

    for name, text in render_texts().items():
        if name != "secret.yaml":  # random
            assert texts[f"ritornello/templates/{name}"] == text


def test_the_claims_of_earlier_releases_stay_as_they_are():
    """Kubernetes refuses an upgrade that changes volume claim templates."""
    labels = {"name": "ritornello", "instance": "ritornello", "component": "node"}
    assert only(render(), "StatefulSet")["spec"]["volumeClaimTemplates"] == [
        {
            "metadata": {
                "name": "data",
                "labels": {f"app.kubernetes.io/{name}": value for name, value in labels.items()},
            },
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "10Gi"}},
            },
        }
    ]


@pytest.mark.live
def test_an_upgrade_cannot_change_the_claims():
    with api_server() as server, helm_for(server) as helm:
        claims = {"size": "1.5Gi", "labels": {"team": "orders"}}
        helm.install(CHART, RELEASE, {"persistence": claims}, namespace=NAMESPACE)

        changed = {"persistence": {"size": "2Gi", "labels": {"team": "shop"}}}
        with pytest.raises(
            HelmError, match=r"persistence\.size and persistence\.labels cannot change"
        ):
            helm.upgrade(CHART, RELEASE, changed, namespace=NAMESPACE)

        same = {"persistence": {**claims, "size": "1536Mi", "whenDeleted": "Delete"}}
        helm.upgrade(CHART, RELEASE, same, namespace=NAMESPACE)


def test_volumes_outlive_pods_that_are_missing_by_mistake(everything):
    policy = only(everything, "StatefulSet")["spec"]["persistentVolumeClaimRetentionPolicy"]
    assert policy == {"whenDeleted": "Delete", "whenScaled": "Retain"}


def test_two_nodes_never_share_a_machine(everything):
    affinity = pod_of(everything)["affinity"]
    [rule] = affinity["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    selector = only(everything, "StatefulSet")["spec"]["selector"]
    assert rule == {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
    assert "nodeAffinity" in affinity


def test_only_pods_that_start_after_the_service_account_use_it(everything):
    """Helm runs the job for members before it creates the service account."""
    [account] = of_kind(everything, "ServiceAccount")
    for pod in (pod_of(everything), backup_of(everything)):
        assert pod["serviceAccountName"] == account["metadata"]["name"]
        assert pod["automountServiceAccountToken"] is False
    assert "serviceAccountName" not in only(everything, "Job")["spec"]["template"]["spec"]

    mine = render({"serviceAccount": {"name": "mine", "automountToken": True}})
    assert of_kind(mine, "ServiceAccount") == []
    assert pod_of(mine)["serviceAccountName"] == "mine"
    assert pod_of(mine)["automountServiceAccountToken"] is True


@pytest.mark.parametrize(
    ("repository", "image"),
    [
        ("ritornello", "registry.example.org/ritornello:1"),
        ("team/ritornello", "registry.example.org/team/ritornello:1"),
        ("localhost:5000/ritornello", "localhost:5000/ritornello:1"),
        ("example.net/team/ritornello", "example.net/team/ritornello:1"),
    ],
)
def test_the_global_registry_is_for_images_without_one(repository, image):
    image_values = {"repository": repository, "tag": "1"}
    manifests = render({"global": EVERYTHING["global"], "image": image_values})
    assert pod_of(manifests)["containers"][0]["image"] == image


def test_all_pods_get_the_pull_secrets(everything):
    job = only(everything, "Job")["spec"]["template"]["spec"]
    for pod in (pod_of(everything), backup_of(everything), job, only(everything, "Pod")["spec"]):
        assert [one["name"] for one in pod["imagePullSecrets"]] == ["a", "b", "c"]


def test_the_readme_shows_an_upload_that_runs_after_the_backup():
    pod = backup_of(render(readme.values("Copy backups to object storage")))
    [backup], [upload] = pod["initContainers"], pod["containers"]
    assert backup["name"] == "backup"
    assert upload["securityContext"]["runAsUser"] == 10001
    assert upload["resources"].keys() == {"requests", "limits"}  # for namespaces with a quota
    assert {"name": "backup", "mountPath": "/backup", "readOnly": True} in upload["volumeMounts"]


@pytest.mark.parametrize(
    ("expires", "written"),
    [
        ("2901-01-31", "2901-01-31T00:00:00Z"),
        ("2901-1-31 18:00", "2901-01-31T18:00:00Z"),
        ("2901-01-31T18:00Z", "2901-01-31T18:00:00Z"),
        ("2901-01-31T18:00:00+02:00", "2901-01-31T16:00:00Z"),
    ],
)
def test_tokens_expire_as_new_token_says_it(expires, written):
    secret = only(render({"auth": {"tokens": [{**TOKEN, "expires": expires}]}}), "Secret")
    content = base64.b64decode(secret["data"]["tokens.toml"])
    assert f"\nexpires = {written}\n" in content.decode()  # also valid for earlier releases
    assert len(parse_file("tokens.toml", content).tokens) == 3


@pytest.mark.parametrize(
    ("memory", "size", "is_small"),
    [
        ("1Gi", "10Gi", False),
        ("32Gi", "10Gi", True),
        ("32Gi", "32G", True),
        ("1024Mi", "1073741824", False),
        (2147483648, "1.5Gi", True),
        ("1e12", "1Gi", False),  # an unusual form, which the chart does not compare
        (None, "1Gi", False),
    ],
)
def test_volumes_that_cannot_take_a_full_state_are_reported(memory, size, is_small):
    values = {"resources": {"limits": {"memory": memory}}, "persistence": {"size": size}}
    notes = render_texts(values)["NOTES.txt"]
    assert (f"WARNING: persistence.size is {size}, which is less than" in notes) is is_small


@pytest.mark.parametrize(
    ("values", "scheme"), [({}, "http"), ({"tls": {"secret": "own"}}, "https")]
)
def test_the_notes_offer_the_addresses_of_the_pods(values, scheme):
    notes = render_texts(values)["NOTES.txt"]
    urls = [f"{scheme}://ritornello-{pod}.ritornello-peers.work.svc:7601" for pod in range(3)]
    assert f"  RITORNELLO_URL={','.join(urls)}\n" in notes
    assert ("needs the name *.ritornello-peers.work.svc" in notes) is (scheme == "https")
    assert "-peers" not in render_texts({**values, "replicas": 1})["NOTES.txt"]

"""The chart's objects for the user's workers."""

import kubernetes_validate
import pytest
from helm_python.errors import HelmError

from tests.helm.examples import KEDA, KUBERNETES, SHOP
from tests.helm.rendering import of_kind, only, render

MORE = {
    "concurrency": 1_000_000,
    "env": [{"name": "DEBUG", "value": "no"}],
    "envFrom": [{"secretRef": {"name": "shop"}}],
    "volumes": [{"name": "scratch", "emptyDir": {}}],
    "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
    "serviceAccountName": "shop",
    "nodeSelector": {"pool": "work"},
    "tolerations": [{"key": "spot", "operator": "Exists"}],
    "affinity": {"nodeAffinity": {}},
    "podAnnotations": {"a": "b"},
    "podLabels": {"team": "orders"},
}


def with_shop(values=None, **worker):
    return render({**(values or {}), "workers": {"shop": SHOP | worker}})


def checks(manifests):
    return [one for one in of_kind(manifests, "Job") if one["metadata"]["name"].endswith("-check")]


def test_the_check_has_everything_that_the_workers_have():
    values = {
        "tls": {"secret": "tls"},
        "global": {"imageRegistry": "registry.example.org", "imagePullSecrets": ["registry"]},
    }
    manifests = with_shop(values, **MORE)
    deployment, [job] = only(manifests, "Deployment"), checks(manifests)
    for one in (deployment, job):
        kubernetes_validate.validate(one, KUBERNETES[0], strict=True)

    pod, check = (one["spec"]["template"] for one in (deployment, job))
    [container], [checker] = pod["spec"].pop("containers"), check["spec"].pop("containers")
    assert container["image"] == "registry.example.org/shop:1"
    assert "--concurrency=1000000" in container["command"]
    assert container["env"][1] == {
        "name": "RITORNELLO_CA_FILE",
        "value": f"{container['volumeMounts'][1]['mountPath']}/ca.crt",
    }
    # Only the check starts without its Secrets.
    assert checker["env"][2]["valueFrom"]["secretKeyRef"].pop("optional")
    assert check["spec"]["volumes"][1]["secret"].pop("optional")
    assert {name for name in checker if checker[name] != container[name]} == {"name", "command"}
    assert {name for name in check["spec"] if check["spec"][name] != pod["spec"].get(name)} == {
        "restartPolicy"
    }
    selector = deployment["spec"]["selector"]["matchLabels"].items()
    assert selector <= pod["metadata"]["labels"].items()
    assert not selector <= check["metadata"]["labels"].items()


def test_zero_and_false_are_not_replaced_by_defaults():
    manifests = with_shop(replicas=0, graceSeconds=0, check=False)
    spec = only(manifests, "Deployment")["spec"]
    assert spec["replicas"] == 0
    assert "--grace=0" in spec["template"]["spec"]["containers"][0]["command"]
    assert checks(manifests) == []


def test_workers_choose_their_work_and_isolate_it():
    chosen = {"functions": ["ship", "pay.v2"], "queues": ["a: b"], "isolate": True}
    manifests = with_shop(**chosen, maxRuns=1_000_000, processes=4, keda=KEDA)
    [container] = only(manifests, "Deployment")["spec"]["template"]["spec"]["containers"]
    assert container["command"][3:-2] == [
        *("--concurrency=1", "--processes=4", "--function=ship", "--function=pay.v2"),
        *("--queue=a: b", "--isolate", "--max-runs=1000000"),
    ]
    assert only(manifests, "ScaledObject")["spec"]["advanced"]["scalingModifiers"]["target"] == "4"


@pytest.mark.parametrize(("prefetch", "flags"), [(256, ["--prefetch=256"]), (0, [])])
def test_prefetch_is_passed_only_if_set_because_older_images_lack_it(prefetch, flags):
    deployment = only(with_shop(prefetch=prefetch), "Deployment")
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    assert [word for word in container["command"] if "prefetch" in word] == flags


def test_maps_are_merged_with_their_defaults_and_null_is_the_default():
    manifests = with_shop(podSecurityContext={"runAsUser": 1000}, keda=None, replicas=None)
    spec = only(manifests, "Deployment")["spec"]
    assert spec["replicas"] == 2
    security = spec["template"]["spec"]["securityContext"]
    assert (security["runAsUser"], security["runAsNonRoot"]) == (1000, True)


def test_keda_adds_ready_and_active_runs_and_owns_the_number_of_pods():
    manifests = with_shop(keda=KEDA, concurrency=5, processes=4)
    deployment, spec = only(manifests, "Deployment"), only(manifests, "ScaledObject")["spec"]
    assert "replicas" not in deployment["spec"]
    assert spec["scaleTargetRef"]["name"] == deployment["metadata"]["name"]
    assert (spec["minReplicaCount"], spec["maxReplicaCount"]) == (2, 9)

    modifiers = spec["advanced"]["scalingModifiers"]
    triggers = {one["name"]: one["metadata"] for one in spec["triggers"]}
    summed = [triggers[name] for name in modifiers["formula"].split(" + ")]
    assert [(one["url"].rpartition("/")[2], one["valueLocation"]) for one in summed] == [
        (function, phase) for function in KEDA["functions"] for phase in ("ready", "active")
    ]
    assert modifiers["target"] == "20"


def test_keda_can_have_a_target_for_batches():
    spec = only(with_shop(keda=KEDA | {"target": 1_000_000}), "ScaledObject")["spec"]
    assert spec["advanced"]["scalingModifiers"]["target"] == "1000000"


@pytest.mark.parametrize(
    ("workers", "message"),
    [
        ({"shop": {"image": "shop:1"}}, "missing properties 'app', 'tokenSecret'"),
        (SHOP, "'/workers/image': got string, want null or object"),
        ({"My_Shop": SHOP}, "'My_Shop' does not match"),
        ({"a" * 40: SHOP}, "choose a shorter name"),
        ({"shop": SHOP | {"grace": 5}}, "'grace' not allowed"),
        ({"shop": SHOP | {"keda": {"maxReplicas": 3}}}, "'functions' required"),
        ({"shop": SHOP | {"keda": KEDA, "replicas": 10}}, "cannot be more than keda.maxReplicas"),
        ({"shop": SHOP | {"isolate": True, "concurrency": 5}}, "processes instead of concurrency"),
        ({"shop": SHOP | {"isolate": True, "prefetch": 5}}, "remove prefetch or isolate"),
        ({"shop": SHOP | {"prefetch": -1}}, "prefetch"),
        ({"shop": SHOP | {"maxRuns": 5}}, "maxRuns needs isolate"),
    ],
)
def test_mistakes_are_refused(workers, message):
    with pytest.raises(HelmError, match=message):
        render({"workers": workers})

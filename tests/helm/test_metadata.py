"""Each object and pod can have the user's labels and annotations, and keeps the chart's own."""

import re

import pytest
from helm_python.errors import HelmError

from tests.helm.examples import COMPONENT, objects_with
from tests.helm.rendering import CHART, of_kind, render

pytestmark = pytest.mark.slow


def pods_of(objects):
    """The pods and their templates, by component."""
    templates = filter(None, (owner.get("spec", {}).get("template") for owner in objects))
    pods = [*templates, *of_kind(objects, "Pod")]
    return {pod["metadata"]["labels"][COMPONENT]: pod for pod in pods}


def test_common_values_reach_each_object():
    common = {"team": "orders", "number": "007", "flag": "true", "empty": ""}
    objects = objects_with(commonLabels=common, commonAnnotations=common)

    source = "".join(path.read_text() for path in (CHART / "templates").rglob("*.yaml"))
    assert len(objects) == len(re.findall(r"^kind: ", source, re.MULTILINE)) + 1
    for manifest in objects:
        assert common.items() <= manifest["metadata"]["annotations"].items()
    for manifest in [*objects, *pods_of(objects).values()]:
        assert common.items() <= manifest["metadata"]["labels"].items()


@pytest.mark.parametrize("field", ["labels", "annotations"])
def test_jobs_can_differ_from_nodes_and_workers(field):
    name = f"pod{field.title()}"
    objects = objects_with(
        commonLabels={"mesh": "common"},
        workers={"shop": {name: {"mesh": "shop"}}},
        jobs={name: {"mesh": ""}},
        **{name: {"mesh": "nodes"}},
    )
    assert {part: pod["metadata"][field]["mesh"] for part, pod in pods_of(objects).items()} == {
        "node": "nodes",
        "worker-shop": "shop",
        **dict.fromkeys(["members", "backup", "check", "test"], ""),
    }


def test_the_charts_own_metadata_wins_and_immutable_fields_stay():
    labels = {f"app.kubernetes.io/{name}": "mine" for name in ("name", "instance", "component")}
    annotations = dict.fromkeys(["helm.sh/hook", "helm.sh/resource-policy", "checksum/code"], "a")
    for_pods = {"podLabels": labels, "podAnnotations": annotations}
    before = objects_with()
    after = objects_with(
        commonLabels=labels | {"team": "orders"},
        commonAnnotations=annotations,
        jobs=for_pods,
        workers={"shop": for_pods},
        **for_pods,
    )
    before += pods_of(before).values()
    after += pods_of(after).values()

    for old, new in zip(before, after, strict=True):
        for field in ("labels", "annotations"):
            assert old["metadata"].get(field, {}).items() <= new["metadata"][field].items()
        for field in ("selector", "podSelector", "volumeClaimTemplates"):
            assert old.get("spec", {}).get(field) == new.get("spec", {}).get(field)


@pytest.mark.parametrize("component", ["node", "peers"])
def test_a_common_label_cannot_widen_a_selector(component):
    with pytest.raises(HelmError, match=f"choose another {COMPONENT}"):
        render({"commonLabels": {COMPONENT: component}})

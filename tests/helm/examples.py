"""Values that several tests give to the chart, and the objects that they select."""

from tests.helm.rendering import only, render
from tests.kubernetes.readme import merged

TOKEN = {"name": "büro <1>", "hash": f"sha256:{'0' * 64}", "scopes": ["operate"]}
KUBERNETES = ("1.25", "1.31", "1.37")
SHOP = {"image": "shop:1", "app": "shop:app", "tokenSecret": "shop-token"}
KEDA = {"functions": ["ship", "pay.v2"], "maxReplicas": 9}
COMPONENT = "app.kubernetes.io/component"
ALL_OBJECTS = {
    "backup": {"schedule": "@daily"},
    "ingress": {"host": "example.org"},
    "monitoring": {"enabled": True},
    "serviceAccount": {"create": True},
    "tls": {"issuer": {"name": "ca"}},
    "peerTls": {"issuer": {"name": "ca"}},
    "workers": {"shop": SHOP | {"keda": KEDA}},
}


def objects_with(**values):
    """All objects of the chart, and the job that its CronJob makes."""
    manifests = render(merged(ALL_OBJECTS, values))
    return [*manifests, {"kind": "Job", **only(manifests, "CronJob")["spec"]["jobTemplate"]}]

"""The README's values for the login. `tests/browser/test_login.py` runs its proxy."""

import pytest
from helm_python.errors import HelmError

from tests.helm.rendering import of_kind, only, render
from tests.kubernetes import readme

pytestmark = pytest.mark.slow

LOGIN = readme.values("Single sign-on")


def test_the_ingress_reaches_the_proxy():
    manifests = render({**LOGIN, "tls": {"secret": "mine"}})
    ingress = only(manifests, "Ingress")
    backend = ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]
    services = {one["metadata"]["name"]: one["spec"] for one in of_kind(manifests, "Service")}
    assert {**backend["port"], "port": 4180} in services[backend["name"]]["ports"]
    assert "HTTPS" not in ingress["metadata"]["annotations"].values()
    assert {"port": 4180} in only(manifests, "NetworkPolicy")["spec"]["ingress"][1]["ports"]
    # A namespace with a quota refuses the whole pod if one container has no resources.
    for one in only(manifests, "StatefulSet")["spec"]["template"]["spec"]["containers"]:
        assert one["resources"].keys() == {"requests", "limits"}


@pytest.mark.parametrize(
    ("auth", "message"),
    [({"existingSecret": "mine"}, "no effect"), ({"groups": LOGIN["auth"]["groups"] * 2}, "twice")],
)
def test_groups_that_nodes_would_not_use_are_refused(auth, message):
    with pytest.raises(HelmError, match=message):
        render(readme.merged(LOGIN, {"auth": auth}))

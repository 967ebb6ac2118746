"""Tests chart templates that look up existing objects during an upgrade."""

import copy

import pytest
from helm_python import Config

from tests.helm.kubernetes import api_server
from tests.helm.rendering import CHART, NAMESPACE, RELEASE

pytestmark = pytest.mark.live


@pytest.fixture(scope="module")
def server():
    with api_server() as server:
        yield server


@pytest.fixture(scope="module")
def helm(server):
    address = f"http://127.0.0.1:{server.server_port}"
    with Config(
        kube_apiserver=address,
        kubeconfig_content="{apiVersion: v1, kind: Config}",
        namespace=NAMESPACE,
        storage_driver="memory",
    ) as config:
        config.install(CHART, RELEASE, {}, namespace=NAMESPACE)
        yield config


def test_an_upgrade_keeps_the_secrets(server, helm):
    path = f"api/v1/namespaces/{NAMESPACE}/secrets/{RELEASE}"
    before = copy.deepcopy(server.objects[path]["data"])

    helm.upgrade(CHART, RELEASE, {"podLabels": {"team": "orders"}}, namespace=NAMESPACE)

    assert server.objects[path]["data"] == before

"""Tests chart templates that look up existing objects during an upgrade."""

import copy

import pytest

from tests.helm.kubernetes import api_server, helm_for
from tests.helm.rendering import CHART, NAMESPACE, RELEASE

pytestmark = pytest.mark.live


def test_an_upgrade_keeps_the_secrets():
    path = f"api/v1/namespaces/{NAMESPACE}/secrets/{RELEASE}"
    with api_server() as server, helm_for(server) as helm:
        helm.install(CHART, RELEASE, {}, namespace=NAMESPACE)
        before = copy.deepcopy(server.objects[path]["data"])

        helm.upgrade(CHART, RELEASE, {"podLabels": {"team": "orders"}}, namespace=NAMESPACE)

        assert server.objects[path]["data"] == before

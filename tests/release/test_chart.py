"""The chart of `make release` installs the image of `make release`."""

import json
import tarfile

import pytest
from helm_python import Chart

from tests.kubernetes.release import follow_notes, settle
from tests.kubernetes.shell import inside, outside
from tests.release.files import built

pytestmark = [pytest.mark.live, pytest.mark.long, pytest.mark.timeout(1200)]


def test_the_chart_names_the_image():
    with tarfile.open(built("ritornello-image-*")) as image:
        [manifest] = json.load(image.extractfile("manifest.json"))
    [tag] = manifest["RepoTags"]
    texts = Chart.load(built("ritornello-chart-*")).render({}, name="ritornello", namespace="work")
    assert tag.removeprefix("docker.io/library/") in texts["ritornello/templates/statefulset.yaml"]


def test_both_work_on_kubernetes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    chart = built("ritornello-chart-*")
    outside(f"gunzip < '{built('ritornello-image-*')}' > image.tar; prepare.sh; cluster.sh down")
    try:
        outside("cluster.sh up; cluster.sh load image.tar")
        inside(f"helm install ritornello '{chart}' --namespace work --create-namespace")
        settle()
        assert "Succeeded" in inside("helm test ritornello --namespace work")
        follow_notes("ritornello")
    finally:
        outside("cluster.sh down")

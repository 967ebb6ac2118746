import os
from contextlib import chdir
from pathlib import Path

import pytest
import yaml

from tests.kubernetes import readme
from tests.kubernetes.release import describe
from tests.kubernetes.shell import ROOT, inside, outside

_TIMEOUT_S = 1800  # the first test also builds the image


def pytest_xdist_auto_num_workers() -> int:
    """The tests share one cluster, so they run one at a time."""
    return 0


def pytest_itemcollected(item):
    item.add_marker(pytest.mark.timeout(_TIMEOUT_S))


@pytest.fixture(scope="session")
def kubernetes():
    """A Kubernetes that has the image."""
    if os.environ.get("KUBE_REUSE"):
        yield
        return
    outside("prepare.sh; cluster.sh down")
    try:
        outside("cluster.sh up")
        with chdir(ROOT):
            readme.run("Install", 0)
        yield
    finally:
        outside("cluster.sh down")


@pytest.fixture(scope="module")
def directory(kubernetes, tmp_path_factory):  # noqa: ARG001
    """Work in a folder with the chart and `mine.yaml`, and without a namespace `work`."""
    inside("kubectl delete namespace work --ignore-not-found")
    path = tmp_path_factory.mktemp("kubernetes")
    with chdir(path):
        for name in ("helm", "examples"):
            Path(name).symlink_to(ROOT / name)
        Path("mine.yaml").write_text(yaml.safe_dump(readme.values("Install")))
        yield path


@pytest.fixture(scope="module")
def installed(directory):  # noqa: ARG001
    """The release of the README, after `helm test`. The tests of a module share it."""
    assert "Phase:          Succeeded" in readme.run("Install", 1)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and "directory" in item.funcargs:
        report.sections.append(("Pods", describe()))
    return report

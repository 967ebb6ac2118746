"""A release of an earlier chart and image is upgraded under load."""

from pathlib import Path

import pytest

from tests.kubernetes import readme
from tests.kubernetes.release import admin_token, pods, settle, undisturbed
from tests.kubernetes.shell import ROOT, inside, outside

pytestmark = pytest.mark.kubernetes

EARLIER = "d4861e5"
# The Dockerfile of that commit does not build.
DOCKERFILE = """
FROM {image}
USER root
COPY . /source
RUN /usr/local/bin/python -m pip --python /opt/ritornello install --no-deps --force-reinstall \
    /source /source/sdk
USER 10001:10001
"""


@pytest.mark.usefixtures("directory")
def test_the_upgrade_keeps_data_tokens_and_values():
    image = readme.blocks("Install")[0].split()[-1]
    earlier = f"{image.partition(':')[0]}:earlier"
    outside(f"mkdir earlier; git -C {ROOT} archive {EARLIER} | tar -x -C earlier")
    Path("earlier/Dockerfile").write_text(DOCKERFILE.format(image=image))
    outside(f"docker build --tag {earlier} earlier; docker push {earlier}")
    inside(
        "helm install ritornello earlier/helm/ritornello --namespace work --create-namespace "
        "--values mine.yaml --set image.tag=earlier,podLabels.team=orders"
    )
    settle()
    before, token = pods(), admin_token()

    with undisturbed():
        readme.upgrade({"image": {"tag": ""}})
        settle()

    assert pods("--selector team=orders").keys() == before.keys()
    assert not pods().items() & before.items()
    assert admin_token() == token

"""The chart keeps backups in a real S3 server, and restores from there."""

import json
import re
import subprocess
import sys

import pytest

from tests.kubernetes import readme
from tests.kubernetes.release import admin_token, ritornello, settle
from tests.kubernetes.shell import INSIDE, ROOT, get, inside, kubectl, until
from tests.sdk.functions.s3_server import SECRET

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("installed")]

SERVE = """
import pathlib, sys
from tests.sdk.functions.s3_server import seaweedfs
with seaweedfs(pathlib.Path(sys.argv[1]), {}, host=sys.argv[2]) as admin:
    admin.create_bucket(Bucket="my-bucket")
    print(admin.meta.endpoint_url, flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def endpoint(tmp_path):
    """SeaweedFS in the closed network of the cluster."""
    host = get("pod ritornello-0")["status"]["hostIP"]
    with subprocess.Popen(  # noqa: S603 - our own program
        [*INSIDE, sys.executable, "-c", SERVE, tmp_path, host],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        url = process.stdout.readline().strip()
        assert url, "SeaweedFS did not start"
        yield url


def back_up():
    readme.run("Backups", 0)
    jobs = [one["metadata"]["name"] for one in get("jobs")["items"]]
    return kubectl(f"logs job/{max(one for one in jobs if one.startswith('backup-'))}")


def restored(arguments):
    url = "http://ritornello-2-0.ritornello-2-peers.work.svc.cluster.local:7601"
    token = admin_token("ritornello-2")
    return until(lambda: inside(f"ritornello --url {url} {arguments}", RITORNELLO_TOKEN=token))


def test_a_release_is_restored_from_s3(endpoint):
    keys = {"AWS_ACCESS_KEY_ID": "admin", "AWS_SECRET_ACCESS_KEY": SECRET}
    readme.run("Backups in S3", 0, AWS_ENDPOINT_URL=endpoint, **keys)
    more = json.dumps({"stringData": {"AWS_EC2_METADATA_DISABLED": "true"}})
    kubectl(f"patch secret my-bucket --patch '{more}'")
    readme.add_values(readme.values("Backups in S3"))
    readme.upgrade({"backup": {"keep": 1}})
    settle()
    assert "knows of no backup" in ritornello("status || true")
    [first] = re.findall(r"s3://\S+\.db", back_up())
    ritornello("new ship --key order-1 --data 'ship it'")
    second, deleted = re.findall(r"s3://\S+\.db", back_up())
    assert deleted == first
    until(lambda: "backup" not in ritornello("status"))
    readme.run("Uninstall", 0)

    readme.run("Restore from S3", 0, BACKUP=second)
    assert restored("sessions show ship/order-1 --data") == "ship it"

    # The first node restores the backup again, and must get the later changes from the others.
    restored("new ship --key order-2 --data later")
    kubectl("delete pvc data-ritornello-2-0 --wait=false")
    kubectl("delete pod ritornello-2-0")
    assert restored("sessions show ship/order-2 --data") == "later"

    readme.run("Restore from S3", 1)
    assert "initContainers" not in get("sts ritornello-2")["spec"]["template"]["spec"]

"""A standby becomes a new cluster after the loss of all voters, with TLS between the nodes."""

import json
from pathlib import Path

import pytest
import trustme
import yaml

from tests.kubernetes import readme
from tests.kubernetes.certificates import make_certificates
from tests.kubernetes.release import NODES, URL, admin_token, members, pods, ritornello
from tests.kubernetes.shell import inside, kubectl, until

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("directory")]

WEST_URL = "http://ritornello-west.work.svc.cluster.local:7601"


def write_values():
    west = readme.values("A standby in another region")
    Path("west.yaml").write_text(yaml.safe_dump(west))
    policy = {"networkPolicy": west["networkPolicy"]}
    authority = trustme.CA()
    inside("kubectl create namespace work")
    for release, file in ("ritornello", "mine.yaml"), ("ritornello-west", "west.yaml"):
        certificates = make_certificates(release, authority, ["peerTls"], **policy)
        readme.add_values(policy | certificates, file)


def lose_voters():
    kubectl("delete statefulset ritornello --cascade=orphan")
    kubectl(f"delete pods,pvc {NODES} --now")
    readme.run("Uninstall", 0)
    readme.run("Uninstall", 1)
    assert not pods()
    kubectl("wait pod/ritornello-west-0 --for=condition=Ready=false --timeout=3m")


def test_the_data_outlives_all_voters():
    write_values()
    readme.run("Install", 1)
    token = admin_token()

    def west(arguments):
        return inside(f"ritornello --url {WEST_URL} {arguments}", RITORNELLO_TOKEN=token)

    def data_of(key):
        return until(lambda: west(f"sessions show ship/{key} --data"))

    ritornello("new ship --key early --data 'before the standby'")
    readme.run("A standby in another region", 0)
    assert "members add ritornello-west-0" in readme.run("A standby in another region", 1)
    readme.run("A standby in another region", 2, RITORNELLO_URL=URL, RITORNELLO_TOKEN=token)
    readme.upgrade(readme.values("List the standby at the voters"))  # its job must keep the standby
    assert sum(one.get("standby", False) for one in members()) == 1
    ritornello("new ship --key late --data 'with the standby'")
    assert data_of("late") == "with the standby"

    lose_voters()
    readme.add_values(readme.values("Recover from the standby"), "west.yaml")
    assert "2 sessions of cluster ritornello" in readme.run("Recover from the standby", 0)
    assert data_of("early") == "before the standby"
    west("new ship --key new --data 'without the standby'")

    readme.run("Recover from the standby", 1)
    roles = [json.loads(line)["role"] for line in west("--json members list").splitlines()]
    assert roles == ["voter"] * 3
    inside("helm test ritornello-west --namespace work")
    assert data_of("late") == "with the standby"
    assert data_of("new") == "without the standby"
    assert west("work ship --count 3 -- grep -q standby").count("removed") == 3

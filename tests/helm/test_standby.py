"""A release that is a standby, as rendered. `tests/kubernetes` runs it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ritornello_api.commands.recover import examine
from ritornello_state.operations import New
from tests.cluster.nodes import ready_node, single_node
from tests.helm.rendering import of_kind, only, read_texts, render
from tests.kubernetes import readme

VALUES = readme.values("A standby in another region")
RECOVER = {"replicas": 1, "recover": True, "settings": {"node": {"cluster_id": "west"}}}


def pod_of(manifests):
    return only(manifests, "StatefulSet")["spec"]["template"]["spec"]


@pytest.mark.slow
def test_the_values_of_the_readme_make_a_standby_that_changes_no_members():
    more = {"monitoring": {"enabled": True}, "peerTls": {"issuer": {"name": "ca"}}}
    manifests = render(VALUES | more, name="ritornello-west")
    assert "ritornello-west-0" in only(manifests, "Certificate")["spec"]["dnsNames"]
    variables = pod_of(manifests)["containers"][0]["env"]
    assert {"name": "RITORNELLO_NODE_STANDBY", "value": "true"} in variables
    own, *voters = read_texts(manifests)["ritornello-west-members", "peers"].split(",")
    assert own == f"ritornello-west-0={VALUES['standby']['address']}"
    assert voters == VALUES["standby"]["voters"]
    assert not of_kind(manifests, "Job")
    peers = only(manifests, "NetworkPolicy")["spec"]["ingress"][0]["from"]
    assert peers[1:] == VALUES["networkPolicy"]["peers"]
    assert "sum(ritornello_is_leader" not in str(only(manifests, "PrometheusRule"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({}, "the id of the voter"),
        ({"replicas": 3}, "set replicas to 1"),
        ({"auth": {}}, "auth.existingSecret"),
        ({"settings": {}}, "set settings.node.cluster_id"),
        ({"restore": True}, "remove restore"),
        ({"recover": True}, "remove standby.voters"),
    ],
)
def test_values_that_cannot_work_are_refused(change, message):
    with pytest.raises(Exception, match=message):
        render(VALUES | change)


@pytest.mark.live
async def test_recover_makes_the_new_cluster_once(tmp_path):
    async with ready_node(single_node(tmp_path / "node")) as node:
        await node.submit(New(7, b"a"))
    manifests = render(RECOVER)
    assert not of_kind(manifests, "Job")
    [container] = pod_of(manifests)["initContainers"]
    variables = {one["name"]: one["value"] for one in container["env"]}
    variables["PATH"] = f"{Path(sys.executable).parent}:{os.defpath}"
    command = [*container["command"], container["args"][0].replace("/data", str(tmp_path))]

    def run():
        return subprocess.check_output(command, env=variables, text=True)  # noqa: S603 - ours

    assert "1 session of cluster ritornello" in run()
    assert run() == ""
    (tmp_path / "node").rename(tmp_path / "recovered")  # as after a crash between the two moves
    assert run() == ""
    assert not examine(tmp_path / "node", "west").wrong
    assert not examine(tmp_path / "before-west", "ritornello").wrong


@pytest.mark.slow
def test_voters_list_their_standby_without_a_restart():
    values = readme.values("List the standby at the voters")
    manifests = render(values, name="east")
    peers = read_texts(manifests)["east-ritornello-members", "peers"].split(",")
    assert peers[3:] == values["standby"]["members"]
    for kind in ("StatefulSet", "Job"):
        assert only(manifests, kind) == only(render({}, name="east"), kind)
    single = read_texts(render(values | {"replicas": 1}, name="east"))
    assert single["east-ritornello-members", "peers"].split(",") == [peers[0], *peers[3:]]
    for change in ({"restore": True}, {"fullnameOverride": "ritornello-west"}):
        with pytest.raises(Exception, match=r"standby\.members"):
            render(values | change)

"""Looks at the installed release, and disturbs it."""

import base64
import json
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from tests.kubernetes.shell import INSIDE, get, inside, kubectl, until

URL = "http://ritornello.work.svc.cluster.local:7601"
NODES = "--selector app.kubernetes.io/instance=ritornello,app.kubernetes.io/component=node"
PAUSE_MAX_S = 1.0


def admin_token(release="ritornello"):
    return base64.b64decode(get(f"secret {release}")["data"]["admin-token"]).decode()


def ritornello(arguments, token=None):
    return inside(f"ritornello --url {URL} {arguments}", RITORNELLO_TOKEN=token or admin_token())


def members():
    return [json.loads(line) for line in ritornello("--json members list").splitlines()]


def pods(selector=NODES):
    """The pods' ids, by their names."""
    found = (one["metadata"] for one in get(f"pods {selector}")["items"])
    return {one["name"]: one["uid"] for one in found}


def settle(count=3):
    """Wait until this number of nodes is ready and has a vote, and there is no other."""

    def is_ready(pod):
        conditions = {one["type"]: one["status"] for one in pod["status"].get("conditions", ())}
        return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]

    until(lambda: [is_ready(one) for one in get(f"pods {NODES}")["items"]] == [True] * count)
    until(lambda: [one["role"] for one in members()] == ["voter"] * count)


def evict(pod):
    """Evict a pod as soon as the PodDisruptionBudget allows it, as `kubectl drain` does."""
    eviction = json.dumps(
        {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    )
    path = f"/api/v1/namespaces/work/pods/{pod}/eviction"
    until(lambda: inside(f"echo '{eviction}' | kubectl create --raw {path} --filename -"))


def kill(pod):
    [container] = get(f"pod {pod}")["status"]["containerStatuses"]
    name = container["containerID"].removeprefix("containerd://")
    inside(f"ctr --namespace k8s.io tasks kill --signal KILL {name}")


def follow_notes(release):
    """Run the indented commands of the release's notes. Returns their output."""
    notes = inside(f"helm get notes {release} --namespace work")
    commands = "".join(re.findall(r"^  (.*\n)", notes, re.MULTILINE))
    return inside(f"trap 'jobs -p | xargs -r kill' EXIT\n{commands}")


def describe():
    """The state and the logs of all pods, to explain a failure."""
    logs = "logs --selector app.kubernetes.io/name --all-containers --prefix --tail 60"
    return kubectl("get pods,pvc --output wide") + kubectl(f"{logs} --ignore-errors || true")


@contextmanager
def load(*kinds):
    """Let `load.py` write meanwhile, and check that nothing is lost. Yields its later report."""
    command = [*INSIDE, sys.executable, Path(__file__).with_name("load.py"), URL, *kinds]
    report = {}
    with subprocess.Popen(  # noqa: S603 - our own program
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        print(admin_token(), file=process.stdin, flush=True)
        assert process.stdout.readline() == "writing\n"
        yield report
        report |= json.loads(process.communicate()[0])
    print(f"load: {report}")  # noqa: T201 - for `pytest -rP`
    for kind in kinds:
        assert report[kind]["done"] > 10
        assert report[kind]["lost"] == []


@contextmanager
def undisturbed(pause_max_s=PAUSE_MAX_S):
    """Check that no write fails meanwhile, or takes long."""
    with load("client", "http") as report:
        yield
    for one in report.values():
        assert one["errors"] == []
        assert one["longest_s"] < pause_max_s

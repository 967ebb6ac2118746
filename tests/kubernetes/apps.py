"""Deploys the apps of examples/kubernetes as workers."""

import json
import re
import shutil
from pathlib import Path

from tests.helm.rendering import only, render
from tests.kubernetes import readme
from tests.kubernetes.shell import inside, kubectl, outside, until


def add_token(printed, **fields):
    """Add the token that `new-token` has printed. Returns it when all nodes accept it."""
    token = re.search(r"rit_\S+", printed)[0]
    values = readme.values("Tokens for your programs")
    values["auth"]["tokens"][0] |= {"hash": re.search(r"sha256:\w+", printed)[0], **fields}
    readme.upgrade(values)
    # A changed pod gets its Secrets at once, instead of within two minutes.
    kubectl("annotate pods --all refresh=now")
    for number in range(3):
        url = f"http://ritornello-{number}.ritornello-peers.work.svc.cluster.local:7601"
        until(lambda: inside(f"ritornello --url {url} status", RITORNELLO_TOKEN=token))  # noqa: B023
    return token


def build(tag, file, old, new):
    """Push an image of the example, with a change of its code."""
    source = Path(shutil.copytree("examples/kubernetes", tag), file)
    assert old in source.read_text()
    source.write_text(source.read_text().replace(old, new))
    source.chmod(0o640)  # as in a clone with the umask 027
    image = f"registry.example.org/shop:{tag}"
    outside(f"docker build --tag {image} {tag}; docker push {image}")
    return image


def count_as_keda(values, token):
    """Add up the triggers of these values, as KEDA's scaler `metrics-api` does."""
    total = 0
    for trigger in only(render(values), "ScaledObject")["spec"]["triggers"]:
        url, field = trigger["metadata"]["url"], trigger["metadata"]["valueLocation"]
        url = url.replace(".svc:", ".svc.cluster.local:")  # pods search this domain by themselves
        total += json.loads(inside(f"curl -fsS --oauth2-bearer $TOKEN {url}", TOKEN=token))[field]
    return total

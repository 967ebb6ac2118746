"""Workers get their token, are replaced under load, and bad code does not replace them."""

import json
import re
import shutil
import time
from pathlib import Path

import pytest

from tests.helm.rendering import only, render
from tests.kubernetes import readme
from tests.kubernetes.release import URL, load, pods, ritornello
from tests.kubernetes.shell import CommandError, get, inside, kubectl, outside, until

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("token")]

WORKERS = "--selector app.kubernetes.io/component=worker-shop"
GRACE_S = 3
RUN_MAX_S = 3  # a run takes 0.1 s, and a lease 30 s


@pytest.fixture(scope="module")
def token(installed):  # noqa: ARG001
    """Make a token, and start workers with it."""
    printed = readme.run("Tokens for your programs", 0)
    token = re.search(r"rit_\S+", printed)[0]
    values = readme.values("Tokens for your programs")
    values["auth"]["tokens"][0]["hash"] = re.search(r"sha256:\w+", printed)[0]
    readme.upgrade(values)
    readme.run("Run your workers", 0, TOKEN=token)
    # A changed pod gets its Secrets at once, instead of within two minutes.
    kubectl("annotate pods --all refresh=now")
    for number in range(3):
        url = f"http://ritornello-{number}.ritornello-peers.work.svc.cluster.local:7601"
        until(lambda: inside(f"ritornello --url {url} status", RITORNELLO_TOKEN=token))  # noqa: B023
    readme.add_values(readme.values("Run your workers"))
    deploy(graceSeconds=GRACE_S)
    return token


def deploy(**values):
    readme.upgrade({"workers": {"shop": values}})
    readme.run("Run your workers", 1)


def build(tag, old, new):
    """Push an image of the example, with a change of its code."""
    source = Path(shutil.copytree("examples/kubernetes", tag), "shop.py")
    assert old in source.read_text()
    source.write_text(source.read_text().replace(old, new))
    source.chmod(0o640)  # as in a clone with the umask 027
    image = f"registry.example.org/shop:{tag}"
    outside(f"docker build --tag {image} {tag}; docker push {image}")
    return image


def show(run):
    return json.loads(ritornello(f"--json sessions show ship/{run}"))


def start(token, key, arguments):
    """Start a run, and wait until it has done its first step."""
    code = f"from examples.kubernetes.shop import ship; ship.start('far', {arguments}, key='{key}')"
    inside(f'python -c "{code}"', RITORNELLO_URL=URL, RITORNELLO_TOKEN=token)
    until(lambda: "print_label" in ritornello(f"runs show ship/{key}"))
    return key


@pytest.fixture(scope="module")
def long_run(token):
    """The key of a run whose second step takes an hour."""
    return start(token, "long", "items=36000")


def test_a_rollout_stalls_no_run(long_run):
    image = build("2", "Ships orders", "Ships parcels")
    before, epoch = pods(WORKERS), show(long_run)["epoch"]
    with load("runs") as report:
        deploy(image=image)
        until(lambda: not pods(WORKERS).keys() & before.keys())
    assert report["runs"]["errors"] == []
    assert report["runs"]["longest_s"] < RUN_MAX_S
    after = show(long_run)  # a new worker has it, before the old worker's lease could end
    assert (after["phase"], after["epoch"] > epoch, after["attempts"]) == ("active", True, 1)


def test_code_that_cannot_continue_a_run_is_not_deployed(token):
    start(token, "asleep", "days=1")
    good, before = get("deployment ritornello-worker-shop")["spec"], pods(WORKERS)
    with pytest.raises(CommandError, match="pre-upgrade hooks failed"):
        deploy(image=build("3", "label = app.step(print_label", "label = app.step(str.upper"))
    assert "asleep" in kubectl("logs job/ritornello-worker-shop-check")
    assert get("deployment ritornello-worker-shop")["spec"] == good
    assert pods(WORKERS) == before
    deploy(image=good["template"]["spec"]["containers"][0]["image"])


def test_workers_with_a_wrong_token_replace_no_good_ones():
    before = pods(WORKERS)
    kubectl("create secret generic wrong --from-literal=token=rit_wrong")
    with load("runs") as report:
        # The code stays, so there is no check, which would fail.
        readme.upgrade({"workers": {"shop": {"tokenSecret": "wrong"}}})
        [new] = until(lambda: pods(WORKERS).keys() - before.keys())
        until(lambda: "token" in kubectl(f"logs {new}"))
        time.sleep(5)  # two more probes
        assert pods(WORKERS).keys() == {*before, new}
        deploy(tokenSecret="shop-token")
    assert report["runs"]["errors"] == []
    until(lambda: pods(WORKERS) == before)


@pytest.mark.usefixtures("long_run")
def test_the_triggers_for_keda_count_runs(token):
    """Read the numbers as KEDA's scaler `metrics-api` does."""
    values = readme.merged(
        readme.values("Run your workers"), readme.values("Scale workers with KEDA")
    )
    total = 0
    until(lambda: show("long")["phase"] == "active")
    ritornello("themes pause ship")
    for _ in range(2):
        ritornello("new ship --data never-run")
    for trigger in only(render(values), "ScaledObject")["spec"]["triggers"]:
        url, field = trigger["metadata"]["url"], trigger["metadata"]["valueLocation"]
        url = url.replace(".svc:", ".svc.cluster.local:")  # pods search this domain by themselves
        total += json.loads(inside(f"curl -fsS --oauth2-bearer $TOKEN {url}", TOKEN=token))[field]
    assert total == 3


def test_an_app_can_be_removed():
    readme.upgrade({"workers": {"shop": None}})
    assert get("deployments")["items"] == []

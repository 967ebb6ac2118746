"""Workers of durable functions are replaced under load, and bad code does not replace them."""

import json
import time

import pytest

from tests.kubernetes import readme
from tests.kubernetes.apps import add_token, build, count_as_keda
from tests.kubernetes.release import URL, load, pods, ritornello
from tests.kubernetes.shell import CommandError, get, inside, kubectl, until

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("token")]

WORKERS = "--selector app.kubernetes.io/component=worker-shop"
GRACE_S = 3
RUN_MAX_S = 3  # a run takes 0.1 s, and a lease 30 s


@pytest.fixture(scope="module")
def token(installed):  # noqa: ARG001
    """Make a token, and start workers with it."""
    printed = inside("ritornello-server new-token --name shop --theme ship")
    token = add_token(printed, name="shop", themes=["ship"])
    kubectl(f"create secret generic shop-token --from-literal=token={token}")
    readme.run("Run your workers", 0)
    readme.add_values(readme.values("Durable functions"))
    deploy(graceSeconds=GRACE_S)
    return token


def deploy(**values):
    readme.upgrade({"workers": {"shop": values}})
    kubectl("rollout status deployment/ritornello-worker-shop")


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
    image = build("2", "shop.py", "Ships orders", "Ships parcels")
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
        deploy(image=build("3", "shop.py", "app.step(print_label", "app.step(str.upper"))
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
    values = readme.values("Durable functions")
    values["workers"]["shop"]["keda"] = {"functions": ["ship"], "maxReplicas": 20}
    until(lambda: show("long")["phase"] == "active")
    ritornello("themes pause ship")
    for _ in range(2):
        ritornello("new ship --data never-run")
    assert count_as_keda(values, token) == 3


def test_an_app_can_be_removed():
    readme.upgrade({"workers": {"shop": None}})
    assert get("deployments")["items"] == []

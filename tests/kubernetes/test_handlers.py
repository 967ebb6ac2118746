"""The chart runs an app of handlers. Under load, a rollout and a killed pod lose nothing."""

import json
from functools import partial

import pytest

from tests.kubernetes import readme
from tests.kubernetes.apps import add_token, build, count_as_keda
from tests.kubernetes.release import kill, load, pods, ritornello
from tests.kubernetes.shell import CommandError, get, kubectl, until

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("token")]

WORKERS = "--selector app.kubernetes.io/component=worker-parcels"
GRACE_S = 1  # too short for the large parcels of the load


@pytest.fixture(scope="module")
def token(installed):  # noqa: ARG001
    """Make a token, and start workers with it."""
    token = add_token(readme.run("Tokens for your programs", 0))
    readme.run("Run your workers", 0)
    readme.run("Run your workers", 1, TOKEN=token)
    readme.add_values(readme.values("Run your workers"))
    deploy(graceSeconds=GRACE_S)
    return token


def deploy(**values):
    readme.upgrade({"workers": {"parcels": values}})
    readme.run("Run your workers", 2)


def theme():
    return json.loads(ritornello("--json themes show parcel"))


def test_a_token_for_the_theme_can_send_the_handlers_policy():
    assert theme()["policy"]["max_attempts"] == 20


def test_a_rollout_loses_no_session():
    image = build("handlers-2", "parcels.py", "Packs parcels", "Packs boxes")
    before = pods(WORKERS)
    with load("parcels") as report:
        deploy(image=image, functions=["parcel"])
        until(lambda: not pods(WORKERS).keys() & before.keys())
    assert report["parcels"]["errors"] == []
    assert report["parcels"]["resumed"] > 0
    assert report["parcels"]["retried"] == 0  # a shutdown is no failed attempt


def test_a_killed_pod_loses_no_session():
    def has_restarted(pod):
        [container] = get(f"pod {pod}")["status"]["containerStatuses"]
        return container["restartCount"] and container["ready"]

    done_before = theme()["done"]
    with load("parcels") as report:
        until(lambda: theme()["done"] > done_before + 150)
        # Large parcels are half done by now, but one pod may have them all.
        for pod in pods(WORKERS):
            kill(pod)
            until(partial(has_restarted, pod))
    assert report["parcels"]["errors"] == []
    assert report["parcels"]["resumed"] > 0
    assert report["parcels"]["retried"] > 0


def test_a_wrong_handler_option_is_not_deployed():
    good, before = get("deployment ritornello-worker-parcels")["spec"], pods(WORKERS)
    with pytest.raises(CommandError, match="pre-upgrade hooks failed"):
        deploy(image=build("handlers-3", "parcels.py", "max_attempts=", "max_tries="))
    assert "max_tries" in kubectl("logs job/ritornello-worker-parcels-check")
    assert pods(WORKERS) == before
    deploy(image=good["template"]["spec"]["containers"][0]["image"])


def test_the_triggers_for_keda_count_sessions(token):
    values = readme.merged(
        readme.values("Run your workers"), readme.values("Scale workers with KEDA")
    )
    ritornello("new parcel --data 3000")
    until(lambda: theme()["active"])
    ritornello("themes pause parcel")
    ritornello("new parcel --data 1")
    assert count_as_keda(values, token) == 2

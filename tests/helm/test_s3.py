"""Values for backups in S3. `tests/kubernetes` runs the result."""

import kubernetes_validate
import pytest
from helm_python.errors import HelmError

from tests.helm.examples import KUBERNETES
from tests.helm.rendering import of_kind, only, render
from tests.kubernetes import readme

pytestmark = pytest.mark.slow

S3 = readme.values("Backups in S3")
BACKUP = "s3://my-bucket/backups/ritornello/one.db"


def test_backups_need_no_volume_and_the_server_gets_no_credentials():
    manifests = render({**S3, "restoreFrom": BACKUP})
    assert not of_kind(manifests, "PersistentVolumeClaim")
    kubernetes_validate.validate(only(manifests, "CronJob"), KUBERNETES[-1], strict=True)
    pod = only(manifests, "StatefulSet")["spec"]["template"]["spec"]
    assert pod["initContainers"][0]["envFrom"] == [{"secretRef": {"name": "my-bucket"}}]
    assert "envFrom" not in pod["containers"][0]


@pytest.mark.parametrize(("given", "value"), [({}, "93600000"), ({"backup_age_max_ms": 0}, "0")])
def test_the_warning_is_on_by_default(given, value):
    nodes = only(render({**S3, "settings": {"operation": given}}), "StatefulSet")
    variables = nodes["spec"]["template"]["spec"]["containers"][0]["env"]
    assert {"name": "RITORNELLO_OPERATION_BACKUP_AGE_MAX_MS", "value": value} in variables


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"backup": {"schedule": ""}}, "without backup.schedule"),
        ({"backup": {"existingClaim": "mine"}}, "have no volume"),
        ({"restoreFrom": "s3://my-bucket/backups"}, "must name one backup"),
        ({"restoreFrom": BACKUP, "restore": True}, "only one of them"),
    ],
)
def test_inconsistent_values_are_refused(values, message):
    with pytest.raises(HelmError, match=message):
        render(readme.merged(S3, values))


@pytest.mark.parametrize("history", [False, True])
def test_backups_can_have_the_history(history):
    job = only(render(readme.merged(S3, {"backup": {"history": history}})), "CronJob")
    (container,) = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert ("--history" in container["args"]) == history

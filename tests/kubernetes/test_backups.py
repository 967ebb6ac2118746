"""Backups are taken, downloaded and restored, and data outlives its release."""

from pathlib import Path

import pytest
import trustme

from tests.kubernetes import readme
from tests.kubernetes.certificates import make_certificates
from tests.kubernetes.release import admin_token, follow_notes, ritornello, settle, undisturbed
from tests.kubernetes.shell import get, inside, kubectl, until

pytestmark = [pytest.mark.live, pytest.mark.usefixtures("installed")]


@pytest.fixture(scope="module")
def backup(installed):  # noqa: ARG001
    """A downloaded backup. Only the second of two backups has the order."""
    readme.upgrade(readme.values("Backups"))
    with undisturbed():
        readme.run("Backups", 0)
        ritornello("new ship --key order-1 --data 'ship it'")
        readme.run("Backups", 0)
        readme.run("Backups", 1)
    return Path("backup.db").read_bytes()


def test_a_backup_is_restored_after_a_truncated_one_in_a_release_with_tls(backup):
    mine = Path("mine.yaml").read_text()
    readme.add_values(make_certificates("ritornello-2", trustme.CA(), ["tls", "peerTls"]))
    assert "waits for a backup" in readme.run("Restore", 0)
    Path("mine.yaml").write_text(mine)

    Path("backup.db").write_bytes(backup[: len(backup) // 2])
    inside(readme.blocks("Restore")[1].partition("kubectl --namespace work logs")[0])
    until(lambda: "send another" in kubectl("logs ritornello-2-0 --container restore"))
    Path("backup.db").write_bytes(backup)
    assert "sessions as of entry" in readme.run("Restore", 1)
    readme.run("Restore", 2)

    assert "leader" in follow_notes("ritornello-2")
    inside("helm test ritornello-2 --namespace work")
    found = inside(
        "ritornello --url https://ritornello-2.work.svc.cluster.local:7601 --ca-file ca.crt "
        "sessions show ship/order-1 --data",
        RITORNELLO_TOKEN=admin_token("ritornello-2"),
    )
    assert found == "ship it"
    inside("helm uninstall ritornello-2 --namespace work")


def test_an_upload_can_read_the_backups(backup):
    image = get("sts ritornello")["spec"]["template"]["spec"]["containers"][0]["image"]
    upload = {"image": image, "command": ["sh", "-ec", "head -qc 13 /backup/*.db"]}
    readme.upgrade({"backup": {"upload": upload}})
    readme.run("Backups", 0)
    job = max(one["metadata"]["name"] for one in get("jobs")["items"])
    assert kubectl(f"logs job/{job} --container upload") == "SQLite format" * 3

    Path("backup.db").unlink()
    readme.run("Backups", 1)  # the pod is not ready now, because it still has to upload
    assert Path("backup.db").read_bytes()[:13] == backup[:13]


@pytest.mark.usefixtures("backup")
def test_data_tokens_and_backups_stay_until_they_are_deleted():
    def left():
        found = get("pvc,secret --selector app.kubernetes.io/instance=ritornello")["items"]
        return [one["metadata"]["name"] for one in found]

    token = admin_token()
    readme.run("Uninstall", 0)
    readme.run("Install", 1)
    settle()
    assert ritornello("sessions show ship/order-1 --data", token) == "ship it"

    readme.run("Uninstall", 0)
    readme.run("Uninstall", 1)
    assert left() == ["ritornello-backup"]
    readme.run("Uninstall", 2)
    assert left() == []

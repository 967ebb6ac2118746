"""The hook changes the members before the number of pods changes, or it fails."""

import os
import subprocess

import pytest

from tests.helm.rendering import NAMESPACE, RELEASE, only, read_texts, render

pytestmark = pytest.mark.live


# Takes the place of the command `ritornello`. The file `down` says how often `status` fails first.
COMMAND = """#!/bin/sh
words="$*"
case $words in
  *status)
    read -r down < down
    [ "$down" = 0 ] || { echo $((down - 1)) > down; exit 5; } ;;
  *list) echo "$FOUND" ;;
  *) echo "${words#* * * * }" >> asked; exit "$REFUSES" ;;
esac
"""


def change(directory, before, after, *, down=0, refuses=0, has_token=True, standbys=()):
    """Run the hook. Returns whether it succeeds, and its commands that change members."""
    manifests = render({"replicas": after})
    [hook] = only(manifests, "Job")["spec"]["template"]["spec"]["containers"]
    for name, text in (("ritornello", COMMAND), ("sleep", "#!/bin/sh\n")):
        (directory / name).write_text(text)
        (directory / name).chmod(0o700)
    (directory / "down").write_text(f"{down}\n")
    (directory / "asked").write_text("")
    if has_token:
        (directory / "admin-token").touch()
    arguments = [text.replace("/etc/ritornello/client", ".") for text in hook["args"]]
    variables = {one["name"]: one["value"] for one in hook["env"] if "value" in one}
    if before:
        [place] = [one["valueFrom"]["configMapKeyRef"] for one in hook["env"] if "value" not in one]
        texts = read_texts(render({"replicas": before, "standby": {"members": [*standbys]}}))
        variables["PEERS_BEFORE"] = texts[place["name"], place["key"]]
    variables["FOUND"] = " ".join(f'"{RELEASE}-{number}"' for number in range(before))
    variables |= {"PATH": f"{directory}:{os.defpath}", "REFUSES": str(refuses)}
    done = subprocess.run(  # noqa: S603 - the chart's own script
        [*hook["command"], *arguments],
        cwd=directory,
        env=variables,
        capture_output=True,
        text=True,
        check=False,
    )
    asked = (directory / "asked").read_text().replace(f".{RELEASE}-peers.{NAMESPACE}.svc:7600", "")
    return done.returncode == 0, asked.replace(f"{RELEASE}-", "").splitlines()


@pytest.mark.parametrize("down", [0, 3])
def test_members_change_after_a_short_outage(tmp_path, down):
    grown = ["members add --no-wait 3 3", "members add --no-wait 4 4"]
    assert change(tmp_path, 3, 5, down=down) == (True, grown)
    assert change(tmp_path, 5, 3, down=down) == (True, ["members remove 4", "members remove 3"])
    assert change(tmp_path, 3, 3, down=down) == (True, [])


def test_the_number_of_pods_stays_if_the_members_cannot_change(tmp_path):
    for before, after in ((3, 5), (5, 3), (3, 1)):
        assert change(tmp_path, before, after, down=99) == (False, [])
    assert change(tmp_path, 5, 3, refuses=4) == (False, ["members remove 4"])


def test_an_upgrade_that_keeps_the_number_can_repair_a_cluster(tmp_path):
    assert change(tmp_path, 3, 3, down=99) == (True, [])
    assert change(tmp_path, 0, 3, down=99) == (True, [])  # Argo CD runs it before it installs


def test_a_standby_does_not_count_as_a_node(tmp_path):
    standbys = [f"{RELEASE}-west-0=west.example.org:7600"]
    assert change(tmp_path, 3, 3, down=99, standbys=standbys) == (True, [])
    assert change(tmp_path, 5, 3, down=99, standbys=standbys) == (False, [])


def test_a_missing_secret_stops_only_a_change_of_the_number(tmp_path):
    assert change(tmp_path, 0, 3, has_token=False) == (True, [])
    assert change(tmp_path, 3, 3, has_token=False) == (True, [])
    assert change(tmp_path, 5, 3, has_token=False) == (False, [])

"""The mark `needs("postgres", …)`: a machine that lacks one of these skips the test.

`.ci/run` installs the programs. `running` lists the skipped tests as not tested.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.releases import RELEASE

LACKS = "this machine lacks "
ROOT = Path(__file__).parents[2]
WAGTAIL = Path(sys.prefix, "wagtail")  # the Makefile installs it there
# The first needs less than half as much CPU time for each test.
BROWSERS = ("chromium-headless-shell", "chromium", "google-chrome")

_MOUNT = """
truncate -s 8M image && mkfs.ext4 -q image && mkdir mounted &&
mount -o loop image mounted && umount mounted &&
unshare --mount mount -t tmpfs tmpfs mounted
"""


def _has_program(*names: str) -> bool:
    """Whether one of these is installed. Debian has servers outside the PATH of most users."""
    folders = [
        os.environ["PATH"],
        "/usr/sbin",
        *map(str, Path("/usr/lib").glob("postgresql/*/bin")),
    ]
    return any(shutil.which(one, path=os.pathsep.join(folders)) for one in names)


def _output(script: str, folder: str | Path) -> str | None:
    """The output of a script, or None if it fails."""
    command = ["sh", "-c", script]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)  # noqa: S603 - ours
    return None if done.returncode else done.stdout.strip()


def _is_root() -> bool:
    """Root in a container may lack the right to mount, so try it."""
    with TemporaryDirectory() as folder:
        return os.geteuid() == 0 and _output(_MOUNT, folder) is not None


def _has_namespaces() -> bool:
    return _output("unshare --net ip tuntap add mode tun", ROOT) is not None


def _has_history() -> bool:
    script = f"git cat-file -e {RELEASE} && git rev-parse --is-shallow-repository"
    return _output(script, ROOT) == "false"


_PROGRAMS = (
    *("cc", "curl", "git", "glewlwyd", "javac", "nginx", "npm", "oauth2-proxy"),
    *("pgpool", "promtool", "strace", "systemd-analyze"),
)

# What the machine lacks, and how to tell.
NEEDS: dict[str, tuple[str, Callable[[], bool]]] = {
    **{one: (one, partial(_has_program, one)) for one in _PROGRAMS},
    "chromium": ("Chromium", partial(_has_program, *BROWSERS)),
    "history": ("the history of the repository", _has_history),
    "mariadb": ("MariaDB", partial(_has_program, "mariadbd")),
    "namespaces": ("the right to make network namespaces with a tunnel", _has_namespaces),
    "postgres": ("PostgreSQL", partial(_has_program, "initdb")),
    "root": ("root with the right to mount", _is_root),
    "s3": ("`weed` of SeaweedFS", partial(_has_program, "weed")),
    "site": ("the output of `make site`", (ROOT / "site" / "index.html").exists),
    "wagtail": ("Wagtail", WAGTAIL.exists),
}


@cache
def _is_there(need: str) -> bool:
    return NEEDS[need][1]()


def pytest_runtest_setup(item: pytest.Item) -> None:
    needs = [need for mark in item.iter_markers("needs") for need in mark.args]
    if missing := [NEEDS[one][0] for one in needs if not _is_there(one)]:
        pytest.skip(LACKS + " and ".join(missing))

"""Runs commands in the Kubernetes of `scripts/cluster.sh`."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
SCRIPTS = Path(__file__).with_name("scripts")
INSIDE = [SCRIPTS / "cluster.sh", "run"]
# With `docker` of the scripts, and `ritornello` of the tests' environment.
PATH = os.pathsep.join([str(SCRIPTS), str(Path(sys.executable).parent), os.environ["PATH"]])
_TIMEOUT_S = 1200


class CommandError(AssertionError):
    pass


def outside(commands, *, before=(), **variables):
    """Run shell commands until one fails. Returns their standard output and error."""
    print(f"{time.strftime('%H:%M:%S')} $ {commands}")  # noqa: T201 - pytest shows it after a failure
    environment = {**os.environ, "PATH": PATH, **variables}
    del environment["SSL_CERT_FILE"]  # tests have no certificates, but installers need them
    done = subprocess.run(  # noqa: S603 - our own commands
        [*before, "bash", "-euo", "pipefail", "-c", commands],
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise CommandError(f"status {done.returncode} of: {commands}\n{done.stdout}")
    return done.stdout


def inside(commands, **variables):
    """Like `outside`, but with `kubectl`, `helm`, and the network of the pods."""
    return outside(commands, before=INSIDE, **variables)


def kubectl(arguments):
    return inside(f"kubectl --namespace work {arguments}")


def get(what):
    return json.loads(kubectl(f"get {what} --output json"))


def until(condition, timeout_s=180):
    """Wait until a function returns something true, and return that. Its commands may fail."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            if found := condition():
                return found
        except CommandError:
            if time.monotonic() > deadline:
                raise
        else:
            assert time.monotonic() < deadline, f"still not true after {timeout_s} s"
        time.sleep(0.3)

"""Applies a random history in a new process."""

import os
import subprocess
import sys
from functools import cache
from itertools import islice
from pathlib import Path

import msgpack

from tests.state.model_steps import random_batches

ROOT = Path(__file__).parents[2]

READ = """
import sys
import msgpack
from ritornello_state import StateMachine

batches = msgpack.unpackb(sys.stdin.buffer.read())
"""

APPLY = """
machine = StateMachine()
sys.stdout.writelines(
    f"{machine.apply(index, batch)} {machine.digest()}\\n"
    for index, batch in enumerate(batches, 1)
)
"""


@cache
def batches(seed: int) -> list[bytes]:
    return list(islice(random_batches(seed), 300))


def run(script: str, *options: str, hash_seed: str = "0") -> str:
    """Run a script in a new process, which can read `batches(1)`, and return its output."""
    done = subprocess.run(  # noqa: S603 - our own code
        [sys.executable, *options, "-c", script],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        input=msgpack.packb(batches(1)),
        capture_output=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, b"")
    return done.stdout.decode()

"""Runs the programs that generate, compile and run clients."""

import subprocess
from pathlib import Path

FOLDER = Path(__file__).parent


def run(*command: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=cwd)  # noqa: S603
    assert done.returncode == 0, f"{command[:3]} failed:\n{done.stdout[-5000:]}\n{done.stderr}"
    return done.stdout

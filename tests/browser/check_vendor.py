"""Compares the libraries of the console with their published packages: `make check-vendor`.

Needs npm, and uses the registry that npm is configured for.
"""

import subprocess
import sys
import tarfile
import tempfile
import tomllib
from hashlib import sha256
from pathlib import Path

VENDOR = Path(__file__).parents[2] / "api" / "ritornello_api" / "console" / "vendor"


def main() -> int:
    """Print whether each file is unchanged. Returns the exit status."""
    listed = tomllib.loads((VENDOR / "libraries.toml").read_text())["files"]
    wrong = 0
    with tempfile.TemporaryDirectory() as folder:
        for package in sorted({f"{one['package']}@{one['version']}" for one in listed}):
            packed = subprocess.run(  # noqa: S603 - names from our own list
                ["npm", "pack", "--silent", package],  # noqa: S607 - wherever it is installed
                cwd=folder,
                check=True,
                capture_output=True,
                text=True,
            )
            with tarfile.open(Path(folder) / packed.stdout.split()[-1]) as archive:
                for one in listed:
                    if f"{one['package']}@{one['version']}" != package:
                        continue
                    member = archive.extractfile(f"package/{one['source']}")
                    theirs = b"" if member is None else member.read()
                    if "replace" in one:
                        theirs = theirs.replace(*map(str.encode, one["replace"]))
                    ours = (VENDOR / one["name"]).read_bytes()
                    is_same = ours == theirs and sha256(ours).hexdigest() == one["sha256"]
                    wrong += not is_same
                    print(f"{one['name']}: {'same as in' if is_same else 'DIFFERS FROM'} {package}")  # noqa: T201
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())

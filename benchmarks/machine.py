"""Describes the Python and the machine that a benchmark runs on, and finds an optimised Python.

CPython is 10 to 20 % faster if it was built with PGO and LTO. `python3 benchmarks/machine.py`
prints the path of an optimised Python. If `python3` is not optimised, the script installs Python
3.15 from conda-forge.
"""

import os
import platform
import subprocess
import sys
import sysconfig
import time
from importlib.util import find_spec
from pathlib import Path
from statistics import median

VERSION = "3.15"


def is_optimised() -> bool:
    """Whether this Python was built with PGO and LTO."""
    arguments = sysconfig.get_config_var("CONFIG_ARGS") or ""
    if "--enable-optimizations" in arguments and "--with-lto" in arguments:
        return True
    # Debian and Ubuntu optimise their Python too, but without these arguments.
    return sys.base_prefix == "/usr" and Path("/etc/debian_version").exists()


def describe(directory: Path | None = None) -> str:
    """The Python and the hardware, with the speed of the disk that has `directory`."""
    build = "optimised" if is_optimised() else "NOT optimised: others are 10 to 20 % faster"
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    cores = len(os.sched_getaffinity(0))
    text = (
        f"Python {' '.join(sys.version.split())}, {build}. "
        f"The server is {'compiled' if _is_compiled() else 'not compiled'}. "
        f"{cores} cores of {_processor()}, {memory:.0f} GiB of memory."
    )
    return text if directory is None else f"{text} An fsync takes {_fsync_ms(directory):.2f} ms."


def _is_compiled() -> bool:
    found = find_spec("ritornello_state.tables")
    return found is not None and not str(found.origin).endswith(".py")


def _processor() -> str:
    info = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    names = (line.partition(":")[2].strip() for line in info if line.startswith("model name"))
    return next(names, platform.machine())


def _fsync_ms(directory: Path) -> float:
    """The median duration of writing a page to the disk."""
    found = []
    page = directory / "fsync.tmp"
    with page.open("wb", buffering=0) as file:
        for _ in range(50):
            begin_s = time.perf_counter()
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
            found.append(time.perf_counter() - begin_s)
    page.unlink()
    return median(found) * 1000


def _installed() -> Path:
    """Install an optimised Python from conda-forge, unless that was done before."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    folder = cache / "ritornello" / f"python-{VERSION}"
    python = folder / "bin" / "python"
    if not python.exists():
        command = f"micromamba create -qy -c conda-forge python={VERSION} -p".split()
        subprocess.run([*command, folder], check=True, stdout=sys.stderr)  # noqa: S603
    # A module in C fails if the interpreter and its library do not match.
    subprocess.run([python, "-c", "import array, ssl, venv"], check=True)  # noqa: S603
    return python


def main() -> None:
    if is_optimised():
        print(sys.executable)
        return
    try:
        print(_installed())
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"Cannot install an optimised Python {VERSION}: {error}", file=sys.stderr)
        print(f"Using {sys.executable}; choose another with PYTHON=...", file=sys.stderr)
        print(sys.executable)


if __name__ == "__main__":
    main()

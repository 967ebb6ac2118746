"""The parts of `make test-release`. Split a part if it needs over 30 minutes on two cores.

Each is a script for bash, which can use the functions of `.ci/machine.sh`.
"""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
VERSIONS = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text("utf-8"))

# Ask the environment for the tests, because it may be from another interpreter.
_CPYTHON = f"""
has_tested=
for version in {" ".join(VERSIONS)}; do
    make_with $version test-cpython
    ! has_cpython_tests .venv-$version/bin/python || has_tested=yes
done
[ -n "$has_tested" ] || lacks "a Python with CPython's tests"
"""
_SERVICES = """
find_seaweedfs
find_oauth2_proxy
make test-login test-s3 test-postgres test-mariadb test-pgpool
"""
_KILLS = "tests/crash/test_kills.py"
_NODES = "tests/kubernetes/test_nodes.py"


def _without(*paths: str) -> str:
    return " ".join(f"--ignore=tests/{one}" for one in paths)


_LONG = {
    "state": "-n auto tests/state",
    "cluster": "-n auto tests/cluster",
    "api": "-n auto tests/api",
    "functions": "-n auto tests/sdk/functions",
    "sdk": f"-n auto tests/sdk {_without('sdk/functions')}",
    "kills": _KILLS,
    "crash": f"tests/crash --ignore={_KILLS}",
    "simulation": "tests/simulation -k 'not many_random_seeds'",  # the parts `simulate-*` do that
    "others": f"-n auto {_without('state', 'cluster', 'api', 'sdk', 'crash', 'simulation')}",
}
_KUBERNETES = {
    "upgrades": "-m 'kubernetes and long' tests/kubernetes",
    "nodes": _NODES,
    "others": f"tests/kubernetes --ignore={_NODES}",
}

# What CI never runs comes first, because it is more likely to fail.
PARTS = {
    "packages": "make release PIECES=; make test-packages",
    "soak": "make soak SOAK=",
    "cpython": _CPYTHON,
    "earlier": "make test-earlier ALL=1",
    "generator": 'make venv; "${VENV:-.venv}/bin/python" -m tests.sdk.functions.generator '
    "--seeds 10000",
    **{
        f"long-{name}": f'require_faults; make test-long ONLY="{arguments}"'
        for name, arguments in _LONG.items()
    },
    **{f"python-{one}": f"make_with {one} test test-slow" for one in VERSIONS},
    **{f"compiled-{one}": f"make_with {one} test-compiled-all" for one in VERSIONS},
    **{
        f"helm{helm}-{name}": f'find_seaweedfs; HELM={helm} make test-kubernetes ONLY="{arguments}"'
        for helm in (4, 3)
        for name, arguments in _KUBERNETES.items()
    },
    **{f"simulate-{number}": "make simulate SEEDS=2000 FIRST=" for number in range(1, 5)},
    "install": "make test-lowest test-install",
    "clients": "make lint-console test-browser test-clients",
    "services": _SERVICES,
}

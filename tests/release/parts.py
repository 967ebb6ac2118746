"""The parts of `make test-release`. Together they may take three hours on two cores.

Each is a script for bash, which can use the functions of `.ci/machine.sh`. All seeds are fixed.
"""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
VERSIONS = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text("utf-8"))

_PYTHON = ".venv-3.13/bin/python"
_VENV = "make_with 3.13 venv"
_SUITE = "-m tests.suite --second-try --complete"
# Browsers and clients in other languages do not depend on the Python.
_AS_IN_CI = (
    "--tier=quick --tier=rest --ignore=tests/browser --ignore=tests/clients "
    "-k 'not (doors and typescript)'"
)
_PROCESSES = "tests/sdk/cli tests/sdk/test_{folder,interrupts,isolation,processes}.py"

# Debian 12 has the oldest Python that we accept.
_LOWEST = f"""
python=/usr/bin/python3.11
$python -c 'import ensurepip' || python=$(optimised_python 3.11)
make PYTHON="$python" .venv-lowest/.installed
.venv-lowest/bin/python {_SUITE} {_AS_IN_CI}
"""
# Neither the tests nor the processes that they start may import the server's sources instead.
_COMPILED = f"""
make_with 3.13 .venv-3.13-compiled/.installed
.venv-3.13-compiled/bin/python -m pytest -o pythonpath='. sdk' tests/compiled/test_modules.py
.venv-3.13-compiled/bin/python {_SUITE} -o pythonpath='. sdk' {_AS_IN_CI}
"""
_CPYTHON = f"""
has_tested=
for version in {" ".join(VERSIONS)}; do
    if python=$(python_with_tests $version); then
        make PYTHON="$python" VENV=.venv-cpython-$version venv
        .venv-cpython-$version/bin/python -m tests.cpython
        has_tested=yes
    else
        echo "NOT TESTED: this machine lacks a Python $version with CPython's tests"
    fi
done
[ -n "$has_tested" ] || lacks "a Python with CPython's tests"
"""
_PROFILED = (
    "tests/api/http/test_schemathesis.py tests/cluster/storage/test_state_file.py "
    "tests/sdk/core/test_conversation.py tests/simulation/test_returning.py "
    "tests/state/test_fuzz.py"
)
# Real clusters under load elect one leader after another if they get too little CPU time.
_LONG = f"""
make_with 3.13 .venv-3.13/.extras
{_PYTHON} {_SUITE} --tier=dear --tier=long --ignore=tests/crash --ignore=tests/release
TEST_PROFILE=long {_PYTHON} {_SUITE} --timeout=3600 {_PROFILED}
"""
_CRASH = f"{_VENV}; {_PYTHON} {_SUITE} -n0 --tier=dear --tier=long tests/crash"
_SEEDS = f"""
{_VENV}
{_PYTHON} -m tests.sdk.functions.generator --first 0 --seeds 3000 &
generating=$!
{_PYTHON} -m tests.simulation --first 0 --seeds 500
wait $generating
"""
# The tests on Kubernetes use Helm 4.
_HELM_3 = """
helm=$(from_conda helm kubernetes-helm=3)
$helm lint --strict helm/ritornello
$helm template ritornello helm/ritornello | grep --count 'kind: StatefulSet'
"""
_NODES = "tests/kubernetes/test_nodes.py"
_KUBERNETES = f"{_VENV}; {_PYTHON} {_SUITE} --verbose"

# What CI never runs comes first, because it is more likely to fail.
PARTS = {
    "packages": f"make_with 3.13 release PIECES= tests/clients/node_modules/.installed; "
    f"{_PYTHON} {_SUITE} -n0 --tier=long tests/release",
    "kubernetes-nodes": f"{_KUBERNETES} {_NODES}",
    "kubernetes-others": f"{_KUBERNETES} tests/kubernetes --ignore={_NODES}",
    "helm-3": _HELM_3,
    "earlier": f"{_VENV}; {_PYTHON} -m tests.earlier",
    "lowest": _LOWEST,
    "compiled": _COMPILED,
    "python-3.15": f"make_with 3.15 lint; .venv-3.15/bin/python {_SUITE} {_AS_IN_CI}",
    **{
        f"python-{one}": f"make_with {one} test; .venv-{one}/bin/python {_SUITE} {_PROCESSES}"
        for one in ("3.12", "3.14")
    },
    "cpython": _CPYTHON,
    "long": _LONG,
    "crash": _CRASH,
    "seeds": _SEEDS,
    "soak": f"{_VENV}; {_PYTHON} -m tests.soak --seed 0 --minutes 20 --rate 50",
    "ci": ".ci/run --complete",
}

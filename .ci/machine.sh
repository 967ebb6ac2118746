# Sourced by the scripts of CI: finds and installs what the tests need.

# Prints the path of a program from conda-forge, which it installs once: from_conda python python=3.15
from_conda() {
    local folder="${XDG_CACHE_HOME:-$HOME/.cache}/ritornello/${2/=/-}"
    mkdir -p "${folder%/*}"
    {
        flock 9 # parts of a release's check run at the same time
        [ -x "$folder/bin/$1" ] || micromamba create -qy -p "$folder" -c conda-forge "$2" >&2 || return
    } 9>"${folder%/*}/conda.lock"
    echo "$folder/bin/$1"
}

# Prints the path of a version of Python. That of conda-forge is optimised, so it comes first.
optimised_python() { from_conda python "python=$1" || "python$1" -c 'import sys; print(sys.executable)'; }

# Prints the path of a Python that has CPython's tests of asyncio. Those of conda-forge do not.
python_with_tests() {
    local python
    for python in $(type -aP "python$1") "${PYENV_ROOT:-$HOME/.pyenv}/versions/$1".*/bin/python; do
        ! "$python" -c 'import test.test_asyncio' 2>/dev/null || { echo "$python"; return; }
    done
    return 1
}

# Puts a program on the PATH. Installs its package from conda-forge if the machine does not have it.
find_program() {
    local program
    ! command -v "$1" >/dev/null || return 0
    program=$(from_conda "$1" "$2") || return
    PATH="$PATH:${program%/*}"
}
find_seaweedfs() { find_program weed seaweedfs; } # an S3 server
find_oauth2_proxy() { find_program oauth2-proxy oauth2-proxy; }

# Debian keeps the server off the PATH.
has_postgres() { command -v initdb >/dev/null || compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null; }
has_server() { PATH="$PATH:/usr/sbin" command -v "$1" >/dev/null; }

# Installs the Debian packages of the programs that are missing, if it can.
install_programs() {
    local pair packages=()
    for pair in chromium-headless-shell:chromium-headless-shell glewlwyd:glewlwyd javac:default-jdk-headless npm:npm \
        promtool:prometheus strace:strace systemd-analyze:systemd; do
        command -v "${pair%:*}" >/dev/null || packages+=("${pair#*:}")
    done
    has_postgres || packages+=(postgresql)
    has_server mariadbd || packages+=(mariadb-server-core)
    has_server nginx || packages+=(nginx)
    has_server pgpool || packages+=(pgpool2)
    [ ${#packages[@]} = 0 ] || { apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "${packages[@]}"; } ||
        echo "Cannot install ${packages[*]}" >&2
}

# Prints the commit that a run of CI with these arguments tests. Prints nothing if the checkout has
# changes, or if the run may test less than usual.
tested_commit() {
    local shortcuts="${*#--complete}${ONLY:-}${PYTEST_ADDOPTS:-}${TEST_SEED:-}"
    [ -n "$shortcuts$(git status --porcelain)" ] || git rev-parse HEAD
}

# The rest is for the parts of `make test-release`.

lacks() { echo "Cannot test a release: this machine lacks $1" >&2; exit 1; }

# Whether a log of CI shows that all its tests have passed at this commit: shows_complete_pass FILE
shows_complete_pass() {
    grep "^== .*: passed at $(git rev-parse HEAD)" "$1" && ! grep '^NOT TESTED: .* of the tests' "$1"
}

prepare_release() {
    export PIP_COMPILE=0 # tests import a small part of the installed modules
    export PYTHONHASHSEED=1 # sets have the same order in each run
    unset PYTHONDONTWRITEBYTECODE
    install_programs
    find_seaweedfs || true # the parts that need these fail without them
    find_oauth2_proxy || true
    command -v npm >/dev/null || lacks npm
    make_with 3.15 venv tests/clients/node_modules/.installed
}

# Makes targets with a version of Python: make_with 3.15 test
make_with() {
    local python
    python=$(optimised_python "$1") || lacks "Python $1"
    make PYTHON="$python" VENV=".venv-$1" "${@:2}"
}

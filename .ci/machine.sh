# Sourced by the scripts of CI: finds and installs what the tests need.

# Prints the path of a version of Python. Installs it from conda-forge if the machine does not have it.
python_of() {
    local folder="${XDG_CACHE_HOME:-$HOME/.cache}/ritornello/python-$1"
    if "python$1" -c '' 2>/dev/null; then
        command -v "python$1"
        return
    fi
    [ -x "$folder/bin/python" ] || micromamba create -qy -p "$folder" -c conda-forge "python=$1" >&2 || return
    echo "$folder/bin/python"
}

# Whether an interpreter has CPython's tests of asyncio. Those of conda-forge do not.
has_cpython_tests() { "$1" -c 'import test.test_asyncio' 2>/dev/null; }

# Like `python_of`, but prefers an interpreter with these tests, such as one that pyenv has built.
python_with_tests_of() {
    local python
    for python in $(type -aP "python$1") "${PYENV_ROOT:-$HOME/.pyenv}/versions/$1".*/bin/python; do
        ! has_cpython_tests "$python" || { echo "$python"; return; }
    done
    python_of "$1"
}

# Puts a program on the PATH. Installs its package from conda-forge if the machine does not have it.
find_program() {
    local folder="${XDG_CACHE_HOME:-$HOME/.cache}/ritornello/$2"
    ! command -v "$1" >/dev/null || return 0
    [ -x "$folder/bin/$1" ] || micromamba create -qy -p "$folder" -c conda-forge "$2" >&2 || return
    PATH="$PATH:$folder/bin"
}
find_seaweedfs() { find_program weed seaweedfs; } # an S3 server
find_oauth2_proxy() { find_program oauth2-proxy oauth2-proxy; }

# Debian keeps the server off the PATH.
has_postgres() { command -v initdb >/dev/null || compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null; }
has_server() { PATH="$PATH:/usr/sbin" command -v "$1" >/dev/null; }

# Installs the Debian packages of the programs that are missing, if it can.
install_programs() {
    local pair packages=()
    for pair in chromium:chromium glewlwyd:glewlwyd javac:default-jdk-headless npm:npm promtool:prometheus strace:strace systemd-analyze:systemd; do
        command -v "${pair%:*}" >/dev/null || packages+=("${pair#*:}")
    done
    has_postgres || packages+=(postgresql)
    has_server mariadbd || packages+=(mariadb-server-core)
    has_server pgpool || packages+=(pgpool2)
    [ ${#packages[@]} = 0 ] || { apt-get update -q && DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends "${packages[@]}"; } ||
        echo "Cannot install ${packages[*]}" >&2
}

# Prints what this machine lacks for `make test-faults`, or nothing.
missing_for_faults() {
    [ "$(id -u)" -eq 0 ] || { echo "root"; return; }
    local tool directory
    for tool in cc mkfs.ext4 mount promtool strace umount unshare; do
        command -v "$tool" >/dev/null || { echo "$tool"; return; }
    done
    # Root in a container may lack these rights, so try them.
    directory=$(mktemp -d)
    truncate -s 8M "$directory/image"
    mkdir "$directory/mount"
    if ! { mkfs.ext4 -q "$directory/image" &&
        mount -o loop "$directory/image" "$directory/mount" &&
        umount "$directory/mount"; } >/dev/null 2>&1; then
        echo "the right to mount an ext4 image"
    elif ! unshare --mount mount -t tmpfs tmpfs "$directory/mount" >/dev/null 2>&1; then
        echo "the right to mount a tmpfs"
    fi
    rm -rf "$directory"
}

# Rolling upgrades begin with the source of earlier releases.
has_history() { [ "$(git rev-parse --is-shallow-repository)" = false ]; }

# The rest is for the parts of `make test-release`.

lacks() { echo "Cannot test a release: this machine lacks $1" >&2; exit 1; }

prepare_release() {
    export PIP_COMPILE=0 # tests import a small part of the installed modules
    install_programs
    has_history || lacks "the history of the repository"
}

require_faults() {
    local missing
    missing=$(missing_for_faults)
    [ -z "$missing" ] || lacks "$missing"
}

# Makes targets with a version of Python: make_with 3.13 test
make_with() {
    local python
    python=$(python_with_tests_of "$1") || lacks "Python $1"
    make PYTHON="$python" VENV=".venv-$1" "${@:2}"
}

# Sourced by the other scripts.
set -euo pipefail

here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
# For programs, images and the cluster's state: about 3 GB.
work=$(realpath -m "${KUBE_WORK:-${XDG_CACHE_HOME:-$HOME/.cache}/ritornello/kubernetes}")

fail() { echo "$*" >&2; exit 1; }

# With a store of its own, and without leaving mounts behind.
buildah() {
    unshare --mount buildah --root "$work/images" --runroot "$work/images-run" --storage-driver overlay "$@"
}

# Writes an image to an archive.
save() {
    rm -f "$2"
    buildah push --quiet "$1" "docker-archive:$2:$1"
}

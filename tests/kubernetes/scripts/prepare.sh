#!/usr/bin/env bash
# Installs what cluster.sh and docker need, unless it is there. No registry of images is used.
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

packages=(buildah conntrack containerd containernetworking-plugins gcc iproute2 iptables libc6-dev
    mmdebstrap openssl procps runc)

check() {
    [ "$(id -u)" = 0 ] || fail "a real Kubernetes needs root"
    [ -d /sys/fs/cgroup/memory ] || fail "these scripts need cgroup v1"
    command -v apt-get >/dev/null || fail "these scripts need Debian"
    command -v micromamba >/dev/null || fail "these scripts need micromamba, for the programs of Kubernetes"
}

programs() {
    local folder=$work/$1
    [ -e "$folder/installed" ] && return
    echo "installing ${*:2}"
    rm -rf "$folder"
    micromamba create -qy -p "$folder" -c conda-forge "${@:2}"
    touch "$folder/installed"
}

# Makes an image of a folder. More arguments are options of `buildah config`.
import() {
    local container
    container=$(buildah from scratch)
    buildah add --quiet "$container" "$1" /
    buildah config "${@:3}" "$container"
    buildah commit --quiet --rm "$container" "$2"
}

# The first process of each pod, which only holds its namespaces.
pause() {
    mkdir -p "$work/pause"
    cc -static -Os -o "$work/pause/pause" -x c - <<END
#include <signal.h>
#include <unistd.h>
int main(void) {
    signal(SIGTERM, _exit);
    signal(SIGCHLD, SIG_IGN);
    for (;;) pause();
}
END
    import "$work/pause" localhost/pause:1 --entrypoint '["/pause"]' --user 65535:65535
    save localhost/pause:1 "$work/pause.tar"
}

# A substitute for the Dockerfile's base image: Debian with the Python of conda-forge.
base() {
    local root=$work/base
    echo "making a substitute for python:$1-slim"
    rm -rf --one-file-system "$root"
    unshare --mount mmdebstrap --quiet --variant=minbase --include=ca-certificates,netbase,tzdata bookworm "$root"
    rm -r "${root:?}/usr/local"
    micromamba create -qy --always-copy -p "$root/usr/local" --relocate-prefix /usr/local -c conda-forge "python=$1" pip
    import "$root" "python:$1-slim" --env PATH=/usr/local/bin:/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin
    rm -rf --one-file-system "$root"
}

check
[ "${1:-}" != --check ] || exit 0
mkdir -p "$work"
dpkg --status "${packages[@]}" >/dev/null 2>&1 ||
    { apt-get update -q && apt-get install -qy --no-install-recommends "${packages[@]}"; }
programs tools kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 etcd coredns
programs "helm-${HELM:-4}" "kubernetes-helm=${HELM:-4}"
[ -e "$work/pause.tar" ] || pause
python=$(sed -En 's/^FROM python:(.*)-slim .*/\1/p' "$here/../../../Dockerfile")
buildah inspect --type image "python:$python-slim" >/dev/null 2>&1 || base "$python"

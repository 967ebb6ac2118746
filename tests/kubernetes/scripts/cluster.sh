#!/usr/bin/env bash
# A real Kubernetes of one machine, in namespaces of its own. No packet can leave them. See ../README.md.
#   cluster.sh up             start it, and wait until it can run pods
#   cluster.sh load FILE      import an image archive
#   cluster.sh run COMMAND    run a command inside, such as kubectl or helm
#   cluster.sh down           stop it, and delete its state
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

state=$work/state
export PATH=$work/helm-${HELM:-4}/bin:$work/tools/bin:$PATH KUBECONFIG=$state/kubeconfig
export KUBECACHEDIR=$state/cache HELM_CACHE_HOME=$state/helm HELM_CONFIG_HOME=$state/helm HELM_DATA_HOME=$state/helm

controllers=(blkio cpu cpuacct cpuset devices freezer memory pids systemd)
address=192.0.2.1 # of the machine, from a range for documentation
pods=10.244.0.0/24

wait_for() {
    local deadline=$((SECONDS + 300))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || fail "gave up waiting for: $*; see $state/log"
        sleep 1
    done
}

# Prints the id of the first process of the namespaces, if that runs. Its arguments prove that it is ours.
first_process() {
    local pid
    pid=$(cat "$state/pid" 2>/dev/null) || return
    grep -qzxF "$state" "/proc/$pid/cmdline" 2>/dev/null && echo "$pid"
}

run() {
    local pid
    pid=$(first_process) || fail "the cluster does not run"
    nsenter --target "$pid" --net --mount --pid --ipc --uts --wdns="$PWD" -- "$@"
}

load() {
    run ctr --namespace k8s.io images import "$(realpath "$1")"
}

up() {
    [ ! -e "$state" ] || fail "$state exists: run 'down' first"
    mkdir -p "$state"/{log,lib,cni,volumes}
    write_credentials
    write_configuration
    (
        enter_cgroups
        exec setsid unshare --net --mount --pid --ipc --uts --cgroup --fork --kill-child --mount-proc \
            "$here/cluster.sh" init "$state"
    ) </dev/null >"$state/log/init.log" 2>&1 &
    wait_for pgrep --parent $! --full 'cluster.sh init' # `enter_cgroups` has children too
    pgrep --parent $! >"$state/pid"
    wait_for test -e "$state/started"
    wait_for run ctr version
    load "$work/pause.tar"
    wait_for run kubectl get serviceaccount default
    volumes | run kubectl apply --filename - >/dev/null
    wait_for run kubectl wait --for=condition=Ready node/machine --timeout=5s
    run kubectl get nodes
}

down() {
    local pid cgroup
    if pid=$(first_process); then
        kill -KILL "$pid" # the kernel ends the other processes, and with them go mounts and interfaces
        wait_for test ! -e "/proc/$pid/ns/pid"
    fi
    if [ -e "$state/cgroups" ]; then
        while read -r cgroup; do
            [ ! -d "$cgroup" ] || wait_for find "$cgroup" -depth -type d -delete
        done <"$state/cgroups"
    fi
    rm -rf --one-file-system "$state"
}

# Moves this process to new cgroups below its present ones, so that their limits still apply.
enter_cgroups() {
    local controller parent cgroup
    for controller in "${controllers[@]}"; do
        parent=/sys/fs/cgroup/$controller$(sed -En "s/^[0-9]+:(name=)?$controller://p" /proc/self/cgroup)
        cgroup=${parent%/}/kubernetes-$$
        mkdir "$cgroup"
        echo "$cgroup" >>"$state/cgroups"
        if [ "$controller" = cpuset ]; then
            cat "$parent/cpuset.cpus" >"$cgroup/cpuset.cpus"
            cat "$parent/cpuset.mems" >"$cgroup/cpuset.mems"
        fi
        # `nice` has no effect across cgroups, and other tests may run at the same time.
        [ ! -e "$cgroup/cpu.shares" ] || echo 8192 >"$cgroup/cpu.shares"
        echo "$BASHPID" >"$cgroup/cgroup.procs"
    done
}

# The first process of the namespaces.
init() {
    [ $$ = 1 ] || fail "only 'up' can call this"
    hostname machine
    isolate_files
    isolate_kernel_settings
    make_network
    start_components
    touch "$state/started"
    while true; do sleep 3600 & wait $!; done # reaps orphans too
}

isolate_files() {
    local controller
    mount -t tmpfs tmpfs /run
    mount --bind "$state/lib" /var/lib
    mount --bind "$state/log" /var/log
    mount --bind "$state/resolv.conf" /etc/resolv.conf
    mount --bind "$state/hosts" /etc/hosts
    # Mounted anew, these show only our interfaces and our cgroups.
    umount --recursive --lazy /sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for controller in "${controllers[@]}"; do
        mkdir "/sys/fs/cgroup/$controller"
        mount -t cgroup -o "${controller/systemd/none,name=systemd}" cgroup "/sys/fs/cgroup/$controller"
    done
    mount --make-rshared / # with pods only: unshare has cut the tie to the host
}

# The kubelet would change these for the whole host. It gets files that have its values already.
isolate_kernel_settings() {
    local folder setting file
    for folder in fs kernel vm; do
        mount --bind -o ro "/proc/sys/$folder" "/proc/sys/$folder"
    done
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp --tmpdir=/run)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
}

# Services need a default route. It leads to an interface whose other end is here too.
make_network() {
    ip link set lo up
    ip link add eth0 type veth peer name nowhere
    ip address add "$address/24" dev eth0
    ip link set nowhere up
    ip link set eth0 up
    ip route add default dev eth0
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
}

start() { "$@" >"$state/log/$1.log" 2>&1 & }

start_components() {
    start etcd --data-dir "$state/etcd" --listen-client-urls http://127.0.0.1:2379 \
        --advertise-client-urls http://127.0.0.1:2379 --listen-peer-urls http://127.0.0.1:2380
    start containerd --config "$state/containerd.toml"
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$address" \
        --tls-cert-file "$state/server.crt" --tls-private-key-file "$state/server.key" \
        --token-auth-file "$state/tokens.csv" --authorization-mode RBAC \
        --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file "$state/server.key" --service-account-signing-key-file "$state/server.key" \
        --service-cluster-ip-range 10.96.0.0/16 --kubelet-preferred-address-types InternalIP
    wait_for kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --service-account-private-key-file "$state/server.key" --root-ca-file "$state/server.crt" \
        --flex-volume-plugin-dir /var/lib/flex --node-monitor-grace-period 5m
    start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    start kubelet --kubeconfig "$KUBECONFIG" --config "$state/kubelet.yaml" --node-ip "$address"
    # The size of the table of connections is a setting of the whole host.
    start kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr "$pods" --conntrack-max-per-core 0 --oom-score-adj 0
    start coredns -conf "$state/Corefile"
}

write_credentials() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >"$state/tokens.csv"
    openssl req -x509 -newkey rsa:2048 -nodes -days 30 -subj /CN=kubernetes \
        -addext "subjectAltName=IP:$address,IP:10.96.0.1,DNS:kubernetes.default.svc" \
        -keyout "$state/server.key" -out "$state/server.crt" 2>/dev/null
    install -m 0600 /dev/stdin "$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{name: here, cluster: {server: "https://$address:6443", certificate-authority: $state/server.crt}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: here, context: {cluster: here, user: admin}}]
current-context: here
END
}

write_configuration() {
    echo "nameserver $address" >"$state/resolv.conf"
    printf '127.0.0.1 localhost\n%s machine\n' "$address" >"$state/hosts"

    cat >"$state/containerd.toml" <<END
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/containerd/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true # lowering it needs CAP_SYS_RESOURCE
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$state/cni"}
END

    cat >"$state/cni/pods.conflist" <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
  "type": "bridge", "bridge": "pods", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "$pods"}
}]}
END

    cat >"$state/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$address]
clusterDomain: cluster.local
volumePluginDir: /var/lib/flex
protectKernelDefaults: true # fail, rather than change a setting of the kernel
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
failSwapOn: false
failCgroupV1: false
# Disk and memory are shared with the host, and a deleted image cannot be pulled again.
evictionHard: {memory.available: "0%", nodefs.available: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
END

    # Answers are cached for 30 seconds, as in most clusters. Other names than these do not exist.
    cat >"$state/Corefile" <<END
cluster.local in-addr.arpa ip6.arpa {
    bind $address
    errors
    kubernetes cluster.local in-addr.arpa ip6.arpa {
        kubeconfig $KUBECONFIG here
        pods insecure
        ttl 30
    }
    cache 30
}
# The names under which the two regions of the chart's README know each other.
east.example.org west.example.org {
    bind $address
    rewrite name suffix .east.example.org. .ritornello-peers.work.svc.cluster.local. answer auto
    rewrite name exact standby.west.example.org. ritornello-west-0.ritornello-west-peers.work.svc.cluster.local.
    forward . $address
}
. {
    bind $address
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
}

# Prints a default StorageClass and its volumes. Each is used once. Unlike hostPath, they obey fsGroup.
volumes() {
    local number
    cat <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
allowVolumeExpansion: true # claims can change, but the folders have no size anyway
volumeBindingMode: WaitForFirstConsumer
END
    for number in {1..60}; do
        mkdir -p "$state/volumes/$number/lost+found"
        cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  storageClassName: local
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $state/volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
    done
}

case ${1:-} in
    up | load | run | down | init) "$@" ;;
    *) fail "usage: cluster.sh up | load FILE | run COMMAND... | down" ;;
esac

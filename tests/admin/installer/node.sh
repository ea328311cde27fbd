# Run containerd and a kubelet: bash node.sh KUBELET
# The caller has made mount, PID, host name, cgroup and network namespaces, and this is their first
# process. The working directory has kubeconfig and image.tar, and receives all state.
set -euo pipefail
kubelet=$1

hostname node
for directory in /run /var/log /var/lib; do mount -t tmpfs tmpfs "$directory"; done

# In this namespace, the root of each hierarchy is the cgroup that the caller has made.
if grep -q '^[0-9]*:memory:' /proc/self/cgroup; then
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while IFS=: read -r _ controllers _; do
        case $controllers in '' | name=*) continue ;; esac
        mount --mkdir -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/$controllers"
    done </proc/self/cgroup
else
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
fi

# The kubelet would change these settings of the real machine's kernel. It finds its values instead.
mount --bind -o ro /proc/sys /proc/sys
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done

mkdir /run/cni
echo '{"cniVersion": "0.3.1", "name": "none", "type": "loopback"}' >/run/cni/none.conf
echo 'nameserver 127.0.0.1' >/run/resolv.conf
cat >/run/containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:test"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/run/cni"}
END
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
makeIPTablesUtilChains: false
oomScoreAdj: $(cat /proc/self/oom_score_adj)
maxOpenFiles: $(ulimit -Hn)
resolvConf: /run/resolv.conf
volumePluginDir: /run/volume-plugins
evictionHard: {memory.available: 1Mi}
END

containerd --config /run/containerd.toml >containerd.log 2>&1 &
for _ in $(seq 60); do
    [ -S /run/containerd/containerd.sock ] || sleep 1
done
ctr --namespace k8s.io images import image.tar
"$kubelet" --config /run/kubelet.yaml --kubeconfig kubeconfig --node-ip 10.0.0.5 &
wait $!

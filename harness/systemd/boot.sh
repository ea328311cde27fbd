# Boot a test machine: bash boot.sh ROOT NAME [DIRECTORY=MOUNT_POINT]...
# The caller has made mount, PID, host name, cgroup and network namespaces, and this is their first
# process. Only ROOT is writable; each DIRECTORY is visible read-only.
set -euo pipefail
root=$1 name=$2
shift 2

show() {
    mkdir -p "$root$2"
    mount --bind -o ro "$1" "$root$2"
}

# In this namespace, the root of each hierarchy is the cgroup that the caller has made.
mount_cgroups() {
    # Only containers need controllers, which a host has either in version 1 or in version 2.
    if [ ! -d etc/containerd ] || ! grep -q '^[0-9]*:memory:' proc/self/cgroup; then
        mount -t cgroup2 cgroup2 sys/fs/cgroup
        return
    fi
    mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
    mount --mkdir -t cgroup2 cgroup2 sys/fs/cgroup/unified
    while IFS=: read -r _ controllers _; do
        case $controllers in '' | name=*) continue ;; esac
        mount --mkdir -t cgroup -o "$controllers" cgroup "sys/fs/cgroup/$controllers"
    done <proc/self/cgroup
}

# Mount what a kubelet and its containers need, without access to the real machine's settings.
allow_containers() {
    # The kubelet would change these settings for the whole kernel. It finds files with its values instead.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p run)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "proc/sys/${setting%=*}"
    done
    ln -s null dev/kmsg
    ln -sfn /run var/run
}

hostname "$name"
mount --rbind "$root" "$root" # pivot_root needs a mount point
if [ -d "$root/usr.upper" ]; then # packages.py has made /usr writable
    mount -t overlay -o "lowerdir=/usr,upperdir=$root/usr.upper,workdir=$root/usr.work" overlay "$root/usr"
else
    show /usr /usr
fi
mount --bind "$root/local" "$root/usr/local/bin"
mount --bind "$root/share" "$root/usr/local/share"
for pair in "$@"; do show "${pair%%=*}" "${pair#*=}"; done

cd "$root"
[ ! -d run ] || find run -mindepth 1 -delete # it may be a mount point
mkdir -p proc sys dev run/systemd/system
mount --bind run run # some sandbox options hide a /run that is no mount point
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
# These settings belong to the machine's own network namespace.
for settings in /proc/sys/net/ipv[46]; do mount --bind "$settings" ".$settings"; done
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/{null,zero,full,random,urandom,tty} dev
mkdir -m 1777 dev/shm
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
mount_cgroups
if [ -d etc/containerd ]; then allow_containers; fi

pivot_root . .
umount --lazy .
cd /
mount --make-rshared / # as systemd does at boot, so that later mounts reach the services
ldconfig -X # finds the library of a Python that was installed elsewhere

# A user manager changes nothing outside its cgroup. These variables give it the system's
# directories, so that plain `systemctl` talks to it and StateDirectory= lies in /var/lib.
env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin HOME=/root \
    XDG_RUNTIME_DIR=/run XDG_CONFIG_HOME=/var/lib XDG_STATE_HOME=/var/lib \
    SYSTEMD_UNIT_PATH=/etc/systemd/system:/run/systemd/system \
    SYSTEMD_GENERATOR_PATH=/nonexistent SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/nonexistent \
    /lib/systemd/systemd --user --unit=multi-user.target --log-target=console &
wait $!

# Write the files kernel, initrd and disk into the working directory: bash image.sh UNPACKED
# UNPACKED has the files of Debian's packages, whose scripts have not run.
set -euo pipefail
umask 022
here=$(dirname "$0")
cp --archive "$1" system
release=$(ls system/lib/modules)
units=system/etc/systemd/system

replace_package_scripts() {
    depmod --basedir system "$release"
    for table in passwd group; do cp "system/usr/share/base-passwd/$table.master" "system/etc/$table"; done
    mkdir -p system/{mnt,opt,srv,usr/local/{bin,share},var/log/journal}
    ln -sfn /run system/var/run
    ln -sf mawk system/usr/bin/awk
    for program in system/usr/sbin/ip*tables-nft*; do
        if [ -L "$program" ]; then ln -s "${program##*/}" "${program/-nft/}"; fi
    done
    echo '127.0.0.1 localhost' >system/etc/hosts
    : >system/etc/machine-id # systemd fills it in, but does not ask the questions of a first boot
}

configure_units() {
    cp "$here/agent.sh" system/usr/local/share
    mkdir -p $units/multi-user.target.wants
    ln -s ../test-agent.service $units/multi-user.target.wants
    cat >$units/test-agent.service <<END
[Service]
ExecStart=bash /usr/local/share/agent.sh
Environment=HOME=/root LANG=C.UTF-8
OOMPolicy=continue
END
    # These units would slow down each boot. The initrd loads all drivers.
    for unit in systemd-{udevd,udev-trigger,hwdb-update,journal-catalog-update}.service \
        systemd-udevd-{control,kernel}.socket modprobe@.service getty.target; do
        ln -s /dev/null "$units/$unit"
    done
}

# Only a program's own request writes data to the disk, so a power cut loses as much as it can.
disable_writeback() {
    mkdir -p system/etc/sysctl.d
    printf 'vm.dirty_%s\n' writeback_centisecs=0 background_ratio=80 ratio=90 >system/etc/sysctl.d/writeback.conf
}

make_initrd() {
    mkdir -p initial/{dev,modules,system}
    cp system/usr/bin/busybox initial
    install -m 755 "$here/init.sh" initial/init
    modprobe --dirname system --set-version "$release" --show-depends --all \
        virtio_{pci,blk,net,console,rng} crc32c_generic ext4 9pnet_virtio 9p | sed -n 's/^insmod //p' |
        while read -r path _; do
            module=modules/$(basename "$path" .xz)
            [ ! -e "initial/$module" ] || continue
            xz --decompress --stdout "$path" >"initial/$module"
            echo "/$module"
        done >initial/load-order
    (cd initial && find . | cpio --create --format=newc --quiet) >initrd
}

replace_package_scripts
configure_units
disable_writeback
make_initrd
cp "system/boot/vmlinuz-$release" kernel
mkfs.ext4 -q -E lazy_itable_init=0 -d system disk 8G
rm -r system initial

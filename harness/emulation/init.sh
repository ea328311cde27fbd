#!/busybox sh
# The first process of an emulated machine. The kernel's command line sets ADDRESS.
set -eu
while read -r module; do
    # The variants for other CPUs fail to load. The commands below fail if a driver is missing.
    /busybox insmod "$module" || continue
done </load-order
/busybox ip address add "$ADDRESS/24" dev eth0
/busybox ip link set eth0 up
/busybox mount -t devtmpfs devtmpfs /dev
/busybox mount -t ext4 -o commit=86400 /dev/vda /system # no timer commits the journal during a test
/busybox mount -t 9p -o ro,trans=virtio,msize=512000 shared /system/mnt
exec /busybox switch_root /system /sbin/init

#!/busybox sh
# shellcheck shell=dash disable=SC2154
# PID 1 of a guest's initramfs: configures the host numbered $host, from the kernel's command line, and starts systemd.
set -e
/busybox mkdir -p /bin /dev /proc /root
/busybox mount -t proc proc /proc
/busybox --install -s /bin
mount -t devtmpfs devtmpfs /dev
# A module for a feature that the CPU lacks fails to load.
for module in /modules/*; do insmod "$module" || true; done
# If the boot hangs, the console's log needs the kernel's stack trace.
dmesg -n 7
mount -t ext4 -o noinit_itable /dev/vda /root
mkdir -p /root/usr/lib/modules /root/root/.ssh
mount -t 9p -o ro,trans=virtio,msize=262144 modules /root/usr/lib/modules
cp /key.pub /root/root/.ssh/authorized_keys
echo "host-$host" > /root/etc/hostname
echo "127.0.0.1 localhost host-$host" | cat - /hosts > /root/etc/hosts
ip address add "10.99.0.1$host/24" dev eth0
ip link set eth0 up
exec switch_root /root /lib/systemd/systemd

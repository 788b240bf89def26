#!/bin/busybox sh
# Process 1 of a guest. It mounts the data disk, runs the test's script from there, and turns the machine off.
set -e
export PATH=/usr/bin:/bin:/opt/python/bin HOME=/tmp PYTHONPATH=/opt/src:/opt/packages
busybox mount -t proc proc /proc  # The shell needs /proc to run the other commands of BusyBox.
mount -t devtmpfs devtmpfs /dev
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs tmpfs /tmp
hostname localhost
for module in virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci failover net_failover virtio_net; do
  insmod "/opt/modules/$module.ko"
done
ifconfig lo up
ifconfig eth0 10.0.2.15 up

# Without periodic writeback and journal commits, the kernel does not hide a missing sync.
echo 0 >/proc/sys/vm/dirty_writeback_centisecs
until [ -b /dev/nvme0n2 ]; do sleep 0.1; done
mount -t ext4 -o commit=3600 /dev/nvme0n2 /data

cd /opt
set +e
sh -e /data/script.sh
echo "The script exited with code $?."
poweroff -nf

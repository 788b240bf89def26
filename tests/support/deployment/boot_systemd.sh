#!/usr/bin/env bash
# Boots systemd in the directory $1, with a read-only union of the host's /usr and $1/../packages/usr. It must run as
# process 1 of new cgroup, mount and PID namespaces inside a sandbox (see sandbox.py), in cgroups that are named after
# the directory.
set -euo pipefail
name=$(basename "$1")
mount --bind "$1" "$1"
cd "$1"
mkdir -p dev etc/{default,systemd/system} home opt proc root run sys tmp usr var/{lib,log/journal,tmp}
chmod 1777 tmp var/tmp
ln -s usr/{bin,lib,lib64,sbin} .
cp -a /etc/{alternatives,login.defs,os-release} etc
echo root:x:0:0::/root:/bin/sh >etc/passwd
echo root:x:0: >etc/group
echo "127.0.0.1 localhost $name" >etc/hosts
echo "$name" >etc/hostname
systemd-id128 new >etc/machine-id

mount -t overlay -o ro,lowerdir=/usr:../packages/usr overlay usr
# Start none of the distribution's services, some of which configure the kernel.
for directory in usr/local/bin usr/lib/systemd/system/*.target.wants usr/lib/systemd/system-generators run dev; do
  mount -t tmpfs -o mode=755 tmpfs "$directory"
done
cp -a /dev/{full,null,random,tty,urandom,zero} dev
ln -s pts/ptmx dev/ptmx
mount -t proc proc proc
mount -o bind,ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys

# systemd gets only the hierarchies that track processes. It cannot mount a controller in a read-only directory.
mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
for cgroup in /sys/fs/cgroup/*/"$name"; do
  mount --mkdir --bind "$cgroup" ".$(dirname "$cgroup")"
done
mount -o remount,ro sys/fs/cgroup

pivot_root . home
umount --lazy /home
mount --make-rshared /
exec setpriv --bounding-set=-sys_module,-sys_time,-sys_boot,-sys_rawio,-syslog,-audit_control,-audit_read \
  env -i container=quorate-test /usr/lib/systemd/systemd --unit=multi-user.target

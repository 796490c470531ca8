#!/bin/bash
# Run one scenario in new namespaces and cgroups.      sandbox.sh enter DIRECTORY SCENARIO CGROUP...
#
# The root is DIRECTORY/host, and DIRECTORY itself is /engines.  There is no route outside, and only the network's own sysctls are writable.
set -euo pipefail
step=$1 work=$2 scenario=$3; shift 3

make_cgroup() {
  mkdir "$1"
  for file in cpuset.cpus cpuset.mems; do
    [ ! -f "$1/$file" ] || cat "$1/../$file" > "$1/$file"
  done
}

if [ "$step" = enter ]; then
  for group; do make_cgroup "$group"; echo $$ > "$group/cgroup.procs"; done
  exec unshare --net --mount --pid --uts --ipc --cgroup --kill-child "$0" inside "$work" "$scenario"
fi

mkdir -p "$work"/{scratch,host/engines,host/outer}
mount --bind "$work/host" "$work/host"; cd "$work/host"
mount --bind "$work" engines
mount -t proc proc proc
mount --bind proc/sys proc/sys; mount --bind proc/sys/net proc/sys/net; mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sysfs sys
for directory in run dev sys/fs/cgroup; do mount -t tmpfs -o mode=755 tmpfs $directory; done

for device in null zero full random urandom tty kmsg; do touch dev/$device; mount --bind /dev/$device dev/$device; done
mkdir dev/pts dev/shm; mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx /proc/self/fd dev/; ln -s fd/0 dev/stdin; ln -s fd/1 dev/stdout; ln -s fd/2 dev/stderr

for name in $(cut -d: -f2 /proc/self/cgroup); do
  group=sys/fs/cgroup/${name#name=}
  mkdir "$group"; mount -t cgroup -o "${name/name=/none,name=}" cgroup "$group"
done
mkdir sys/fs/cgroup/unified; mount -t cgroup2 cgroup2 sys/fs/cgroup/unified

pivot_root . outer; cd /; PATH=/usr/sbin:/usr/bin; hash -r
umount --lazy outer; mount --make-rshared /

# Containers, machines and pods reach the sandbox at this address.
hostname sandbox; echo '127.0.0.1 localhost sandbox' > /etc/hosts; echo 'nameserver 10.200.0.1' > /etc/resolv.conf
ip link set lo up; ip link add lan type bridge; ip address add 10.200.0.1/24 dev lan; ip link set lan up

scripts=/engines/new/tests/system/deploy/engines
exec env -i -C /engines/new HOME=/engines/scratch LANG=C.UTF-8 PATH=$PATH:/engines/conda/bin SCRIPTS=$scripts \
  tini-static -- timeout 1200 bash -euxo pipefail -c ". $scripts/common.sh; . $scripts/scenarios/$scenario.sh"

#!/bin/bash
# Fetch the engines, and the dependencies of the source trees `new` and `old`, into the directory $1.
# This is the only step that uses the network.  It skips what is there, and starts no daemon.
set -euo pipefail
cd "$1"

# debian DIRECTORY SUITE PACKAGE...: make a root file system.
debian() {
  local root=$1 suite=$2; shift 2
  [ -d "$root" ] && return
  rm -rf "$root.new"; mkdir -p "$PWD/debs"
  # debootstrap mounts /proc and /sys.  In a namespace, these mounts end with it.
  unshare --mount debootstrap --variant=minbase --cache-dir="$PWD/debs" --include=ca-certificates "$suite" "$root.new"
  printf '#!/bin/sh\nexit 101\n' > "$root.new/usr/sbin/policy-rc.d"; chmod +x "$root.new/usr/sbin/policy-rc.d"
  cp /etc/resolv.conf /etc/hosts "$root.new/etc/"
  DEBIAN_FRONTEND=noninteractive chroot "$root.new" apt-get -y -q --no-install-recommends -o Dpkg::Options::=--force-unsafe-io install "$@"
  chroot "$root.new" apt-get clean
  mv "$root.new" "$root"
}

[ -e conda/installed ] || {
  micromamba create -y -q -p "$PWD/conda" -c conda-forge kubernetes-helm etcd kubernetes-{server,node,client}=1.34 coredns
  touch conda/installed
}
# The machine for the systemd unit.  It also stands in for the base image, which would have to be pulled.
debian guest bookworm netbase tzdata systemd systemd-sysv dbus sudo
# Debian 12's Python is too old.
[ -L guest/usr/bin/python ] || {
  micromamba create -y -q -p "$PWD/guest/opt/python" --relocate-prefix /opt/python --always-copy -c conda-forge python=3.14 pip
  ln -sf /opt/python/bin/python3 guest/usr/bin/python3
  ln -sf /opt/python/bin/python3 guest/usr/bin/python
}
# Debian 12's Docker is too old for the image's `--start-interval`.
debian host trixie docker.io docker-cli docker-buildx docker-compose containerd runc iptables conntrack containernetworking-plugins \
  iproute2 procps curl dbus systemd-container tini
for tree in new old; do
  "$PYTHON" -m pip download --quiet --dest guest/wheels --only-binary :all: --no-binary pysyncobj "./$tree[kafka,otel,s3]" setuptools wheel
  rm -rf "$tree"/{build,*.egg-info}
done
printf '[global]\nno-index = true\nfind-links = /wheels\n' > guest/etc/pip.conf

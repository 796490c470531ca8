#!/bin/bash
# `make test-with PROGRAM=deploy`: run the manual's commands on real engines.      PYTHON=... run.sh DIRECTORY [SCENARIO...]
#
# DIRECTORY keeps the engines, Docker's build cache and the logs.  Each scenario runs in a sandbox of its own (sandbox.sh).
set -euo pipefail
here=$(dirname "$(realpath "$0")")
mkdir -p "$1"; work=$(realpath "$1"); shift
# The last release, from which the chart is upgraded.
RELEASE=54dcfb46

lacks=()
[ "$(id -u)" = 0 ] || lacks+=("root")
for program in debootstrap micromamba unshare ip git; do
  command -v $program > /dev/null || lacks+=("the program $program")
done
"$PYTHON" -V | grep -q ' 3\.14\.' || lacks+=("Python 3.14, to choose the image's wheels")
[ -w /sys/fs/cgroup/memory ] && [ -w /sys/fs/cgroup/systemd ] || lacks+=("writable cgroups of version 1")
unshare --net --mount --pid --uts --ipc --cgroup --fork true 2> /dev/null || lacks+=("the right to create namespaces")
grep -qw overlay /proc/filesystems || lacks+=("the kernel module overlay")
[ -d /proc/sys/net/bridge ] || lacks+=("the kernel module br_netfilter")
git cat-file -e $RELEASE 2> /dev/null || lacks+=("a clone with the commit $RELEASE")
[ "$(df --output=avail -BG "$work" | tr -dc 0-9)" -ge 10 ] || lacks+=("10 GiB of free space in $work")
if [ ${#lacks[@]} != 0 ]; then
  printf 'This machine lacks %s.\n' "${lacks[@]}"
  exit 1
fi
[ $# != 0 ] || set -- compose systemd upgrade restore shards
for scenario; do
  [ -f "$here/scenarios/$scenario.sh" ] || { echo "There is no $scenario.sh in $here/scenarios."; exit 1; }
done
exec 9> "$work/lock"; flock --nonblock 9 || { echo "Another run uses $work."; exit 1; }

rm -rf "$work"/{new,old}; mkdir -p "$work"/{new,old,logs}
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -x -C "$work/new"
git archive $RELEASE | tar -x -C "$work/old"
echo "Installing the engines; the log is $work/logs/install.log"
"$here/install.sh" "$work" > "$work/logs/install.log" 2>&1 || { tail "$work/logs/install.log"; exit 1; }

# A child of each cgroup of this process, so that the engines stay within its limits.
groups=()
while IFS=: read -r _ name path; do
  name=${name#name=}; groups+=("/sys/fs/cgroup/${name:-unified}${path%/}/distlog-$$")
done < /proc/self/cgroup

tear_down() {
  # The kernel ends all processes of the sandbox, and with them its mounts and network devices.
  [ -z "$sandbox" ] || { kill -KILL "$sandbox"; wait "$sandbox"; } 2> /dev/null || true
  sandbox=
  for _ in $(seq 30); do
    left=$(find "${groups[@]}" -depth -type d ! -exec rmdir {} \; -print 2> /dev/null || true)
    [ -n "$left" ] && sleep 1 || break
  done
  [ -z "$left" ] || echo "Cannot remove these cgroups: $left"
  rm -rf "$work/scratch"
}
# A second signal, as make sends it, must not interrupt the cleanup.
sandbox=; trap "trap '' INT TERM; tear_down" EXIT
trap "trap '' INT TERM; exit 1" INT TERM

failed=0
for scenario; do
  echo "--- $scenario; the log is $work/logs/$scenario.log"; SECONDS=0
  "$here/sandbox.sh" enter "$work" "$scenario" "${groups[@]}" 3>&1 > "$work/logs/$scenario.log" 2>&1 < /dev/null 9>&- &
  sandbox=$!
  if wait $sandbox; then echo "passed in $SECONDS s"; else tail -n 30 "$work/logs/$scenario.log"; failed=$((failed + 1)); fi
  sandbox=; tear_down
done
echo "$(($# - failed)) passed, $failed failed"
[ $failed = 0 ]

# The commands at the top of the unit on three machines with certificates, a tiered topic in a shared directory, and a killed node.
cd /engines/scratch; mkdir history elsewhere
# on NUMBER COMMAND...: run a command on a machine.
on() { nsenter --all --target "$(pgrep --exact systemd --parent "${machines[$1]}")" env -C /source "${@:2}"; }
distlog() {
  on 1 DISTLOG_SERVER=node1.example.com:8400 DISTLOG_TLS_CA=/etc/distlog/ca.pem DISTLOG_TLS_CERT=deploy/systemd/admin.pem \
    DISTLOG_TLS_KEY=deploy/systemd/admin.key /opt/distlog/bin/distlog "$@"
}
# page PATH: get a page of the first node's monitoring port.
page() { curl --fail --silent --cacert pki/ca.pem --cert pki/admin.pem --key pki/admin.key "https://10.200.0.11:8404$1"; }
# `systemctl start` and `restart` return before a node listens.
wait_for_nodes() { distlog cluster wait --server node1.example.com:8400,node2.example.com:8400,node3.example.com:8400 --expect 3 --timeout 60; }
# write FIRST: write 20,000 numbers, in several batches.
write() { for n in 0 1 2 3; do seq $(($1 + n * 5000)) $(($1 + n * 5000 + 4999)) | distlog produce - --topic history; done; }
has_archived() { prints "^distlog_archive_segments(\{.*\})? [1-9]" page /metrics > /dev/null; }
# Tell whether the first node lacks the first segment of the newest topic.
has_dropped() { local logs=(m1/var/lib/distlog/n1/groups/0/topics/*); prints '^0*[1-9][0-9]*\.' sh -c "ls ${logs[-1]} | head -n 1"; }
has_logged() { for n in 1 2 3; do on $n journalctl --unit "distlog@n$n"; done | grep -- "$1"; }

# certify NAME OPTION...: make a key and a certificate, as an operator's own authority would.
certify() {
  openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" \
    -keyout "pki/$1.key" -out "pki/$1.pem" "${@:2}"
}
signed=(-CA pki/ca.pem -CAkey pki/ca.key -addext keyUsage=digitalSignature -addext extendedKeyUsage=serverAuth,clientAuth)
mkdir pki; certify ca -addext basicConstraints=critical,CA:true -addext keyUsage=keyCertSign
certify admin "${signed[@]}"

for n in 1 2 3; do
  certify n$n "${signed[@]}" -addext subjectAltName=URI:distlog://node/n$n,DNS:node$n.example.com,IP:10.200.0.1$n
  mkdir m$n upper$n spare$n; mount -t overlay -o lowerdir=/engines/guest,upperdir=upper$n,workdir=spare$n overlay m$n
  cp -r /engines/new m$n/source; echo nameserver 127.0.0.1 > m$n/etc/resolv.conf; : > m$n/etc/machine-id
  cp pki/ca.pem pki/{admin,n$n}.{pem,key} m$n/source/deploy/systemd/
  { echo 127.0.0.1 localhost; printf '10.200.0.1%s node%s.example.com\n' 1 1 2 2 3 3; } > m$n/etc/hosts
  ip netns add m$n; ip link add m$n master lan up type veth peer name eth0 netns m$n
  ip -n m$n address add 10.200.0.1$n/24 dev eth0; ip -n m$n link set eth0 up; ip -n m$n link set lo up
  (
    for group in /sys/fs/cgroup/{systemd,unified}/m$n; do mkdir $group; echo $BASHPID > $group/cgroup.procs; done
    exec systemd-nspawn --boot --directory m$n --register=no --keep-unit --resolv-conf=off --link-journal=no --console=read-only \
      --network-namespace-path /run/netns/m$n --bind "$PWD/history:/mnt/history" --bind "$PWD/elsewhere:/srv/history"
  ) > /engines/logs/machine-$n.log 2>&1 3>&- &
  machines[n]=$!
done
trap 'has_logged "" > /engines/logs/units.log' EXIT

for n in 1 2 3; do
  within 60 on $n systemctl is-active multi-user.target
  on $n bash -euxc "python3 -m pip wheel --no-deps --wheel-dir dist .; cd deploy/systemd
    { sed -e /advertise/s/node1/node$n/ -e /^tls_/s/n1/n$n/ node.toml; echo 'object_store = \"/mnt/history\"'; } > n$n.toml
    $(sed -n "/^#     /{s/^# *//; s/n1/n$n/g; s,DISTLOG.whl,../../dist/*.whl,; p}" /engines/new/deploy/systemd/distlog@.service)"
done
say "$(on 1 systemctl --version | sed -n 1p)"
install() { on 1 install "$@"; }
manual 'install -d -o distlog -g distlog -m 0750 /mnt/history'
wait_for_nodes
on 1 /opt/distlog/bin/distlog topic create open --server node1.example.com:8400 --timeout 5 && exit 1

distlog topic create history --set remote.storage.enable=true --set local.retention.bytes=8192 --segment-size 4KiB
write 1
within 90 has_archived
within 90 has_dropped
on 1 systemctl kill --signal KILL distlog@n1
within 30 prints NRestarts=1 on 1 systemctl show distlog@n1
within 60 page /readyz
distlog consume --topic history --from start | diff - <(seq 20000)

# In another directory the store is read-only until the manual's drop-in names it.
cp -a history/. elsewhere/
for n in 1 2 3; do on $n sh -ec "sed -i s,/mnt/history,/srv/history, /etc/distlog/n$n.toml; systemctl restart distlog@n$n"; done
wait_for_nodes
write 20001
within 90 has_logged 'read-only.*ReadWritePaths='
before=$(find elsewhere -type f | wc -l)
for n in 1 2 3; do
  on $n bash -euxc "$(sed -n '/^mkdir .*service.d$/,/^systemctl/{s/n1/n'$n'/; p}' /engines/new/docs/operate/deploy.md)"
done
wait_for_nodes
within 90 eval '(($(find elsewhere -type f | wc -l) > before))'
distlog consume --topic history --from start | diff - <(seq 40000)

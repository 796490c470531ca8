#!/bin/sh
# One node of a Procfile:  node.sh NODE_ID CLIENT_PORT PEER_PORT HTTP_PORT CONSOLE_PORT [FLAG...]
#
# Three empty nodes form a cluster once.  A node that lost its disk waits for the others, and does not form a second cluster.
#
# This script keeps running when its node is killed, because honcho stops all processes as soon as one exits, and the cluster must survive
# the loss of a node.  If the node cannot run at all (exit status 1 or 2), the script exits too.

id=$1 client=$2 peer=$3 http=$4 console=$5
shift 5
again="make $id"
case "$id $*" in
*"--discovery serf"*) again="$again PROCFILE=deploy/Procfile.serf" ;;
*--tls-cert*) again="$again-tls" ;;
esac
case "$*" in
*"--discovery serf"*) join= ;;
*"--shard 1"*) join=--join=127.0.0.1:8430,127.0.0.1:8440,127.0.0.1:8450 ;;
*) join=--join=127.0.0.1:8400,127.0.0.1:8410,127.0.0.1:8420 ;;
esac
# While the node runs, data/ID.pid holds its process id, so that you can kill just this node.
mkdir -p data
sh -c 'echo $$ >"$0"; exec "$@"' "data/$id.pid" \
    distlog serve --node-id "$id" --data-dir "data/$id" \
    --listen "127.0.0.1:$client" --peer-listen "127.0.0.1:$peer" --http-listen "127.0.0.1:$http" \
    --console-listen "127.0.0.1:$console" --log-format text --expect 3 ${join:+"$join"} "$@"
status=$?
rm -f "data/$id.pid"

if [ "$status" -eq 1 ] || [ "$status" -eq 2 ]; then
    exit "$status"
fi
echo "$id has ended (status $status); the others go on.  Start it again in another shell: $again"
exec sleep infinity

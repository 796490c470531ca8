#!/bin/sh
# One node of a Procfile:  node.sh NODE_ID CLIENT_PORT PEER_PORT HTTP_PORT CONSOLE_PORT [FLAG...]
#
# Three empty nodes form a cluster once.  A node that lost its disk waits for the others, and does not form a second cluster.
# While the node runs, data/NODE_ID.pid holds its process id, so that you can kill just this node.

id=$1 client=$2 peer=$3 http=$4 console=$5
shift 5
# honcho names a process by its label in the Procfile, such as n1.1.
label=${HONCHO_PROCESS_NAME:-$id.1}
again="make ${label%.*}" up="make up"
case "${PROCFILE:-Procfile} $*" in
*--tls-cert*) again="$again-tls" up="make up-tls" ;;
"Procfile "*"--discovery serf"*) again="$again PROCFILE=deploy/Procfile.serf" up="make up-serf" ;;
"Procfile "*"--shard 1"*) up="make up-shards" ;;
"Procfile "*) ;;
*) again="$again PROCFILE=$PROCFILE" up="$up PROCFILE=$PROCFILE" ;;
esac
case "$*" in
*"--discovery serf"*) join= ;;
*"--shard 1"*) join=--join=127.0.0.1:8430,127.0.0.1:8440,127.0.0.1:8450 ;;
*) join=--join=127.0.0.1:8400,127.0.0.1:8410,127.0.0.1:8420 ;;
esac
# Show warnings, elections and changes of the members.  `DISTLOG_LOG_LEVEL=info make up` shows more.
shown=distlog.consensus.elections=info,distlog.consensus.group=info,distlog.consensus.members=info
export DISTLOG_LOG_LEVEL="${DISTLOG_LOG_LEVEL:-warning,$shown}"
exec python3 deploy/local_cluster.py node "$id" "$again" "$up" \
    --listen "127.0.0.1:$client" --peer-listen "127.0.0.1:$peer" --http-listen "127.0.0.1:$http" \
    --console-listen "127.0.0.1:$console" --log-format text --print-next-step false \
    --expect 3 ${join:+"$join"} "$@"

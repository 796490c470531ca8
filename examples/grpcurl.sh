#!/bin/sh
# Find the leader, write a record and read it.  The argument is the address of any node.
set -eu

leader=$(grpcurl -plaintext "$1" log.v1.Log/GetServers |
    jq -er '.servers[] | select(.is_leader) | .rpc_addr')

# In JSON, bytes are base64: this is "hello".
written=$(grpcurl -plaintext -emit-defaults -d '{"record": "aGVsbG8="}' "$leader" log.v1.Log/Produce)
offset=$(echo "$written" | jq -r .offset)

# Any node serves reads.
grpcurl -plaintext -d "{\"offset\": $offset}" "$1" log.v1.Log/Consume

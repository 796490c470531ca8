#!/bin/sh
# Write a record and read it.  The argument is the address of any node.
set -eu

# In JSON, bytes are base64: this is "hello".
written=$(grpcurl -plaintext -emit-defaults -H 'distlog-route: leader' \
    -d '{"record": "aGVsbG8="}' "$1" log.v1.Log/Produce)
offset=$(echo "$written" | jq -r .offset)

# Any node serves reads.
grpcurl -plaintext -d "{\"offset\": $offset}" "$1" log.v1.Log/Consume

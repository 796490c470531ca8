"""Write to two topics in one transaction."""

from distlog import SyncClient

with SyncClient() as log:
    # A transaction writes to one shard.  Every cluster has shard 0.
    log.create_topic("debits", shards=[0], exist_ok=True)
    log.create_topic("credits", shards=[0], exist_ok=True)
    with log.transaction() as t:
        t.produce("debits", b"10", key=b"alice")
        t.produce("credits", b"10", key=b"bob")
    print(t.offsets)

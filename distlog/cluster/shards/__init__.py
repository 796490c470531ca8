"""Joins several Raft groups into one cluster.  state/shards/ has the replicated part.

    the controller's leader                               a data shard's leader
    publisher.py   <- Poll(last applied metadata record)  fetcher.py
                   -- the next metadata records ------->  proposes `ApplyMetadata` for each

    shards.py      what the rest of a node knows about the shards: `ReplicatedLog.shards`
    placement.py   chooses the shards of new partitions
    usage.py       measures a shard's free space and writes, which its polls report
    owners.py      asks other shards about their partitions
    transactions.py, controller_facts.py   serve Kafka's transactions, and its tools
    trim_limits.py asks shard 0 which finished records the consumer groups still need
    recovery.py    replaces and removes shards, with registration.py, merging.py and plans.py
    schema_uploads.py, schema_merging.py   give a new controller the data shards' schemas
    links.py       carries all calls, on the peer port

Invariants:
- Shard 0 answers a client only after the shards concerned have applied the metadata records.  A
  retry waits, too, also if its answer is "exists" or "not found".
- A shard whose metadata records differ from its metadata log stops applying metadata records, and
  goes on serving.
- No append waits for another shard, except the first of a transaction.
"""

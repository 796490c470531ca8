"""Joins several Raft groups into one cluster.  state/shards/ has the replicated part.

    shard 0's leader                                    a further shard's leader
    issuer.py      <- Poll(last applied order) -------  obedience.py
                   -- the next orders --------------->  proposes `Obey` for each

    shards.py      what the rest of a node knows about the shards: `ReplicatedLog.shards`
    placement.py   chooses the shards of new partitions
    usage.py       measures a shard's free space and writes, which its polls report
    owners.py      asks other shards about their partitions
    transactions.py, first_shard.py   serve Kafka's transactions, and its tools
    trim_limits.py asks shard 0 which finished records the consumer groups still need
    recovery.py    replaces and removes shards, with petitions.py, merging.py and plans.py
    links.py       carries all calls, on the peer port

Invariants:
- Shard 0 answers a client only after the shards concerned have applied the orders.  A retry waits,
  too, also if its answer is "exists" or "not found".
- A shard whose orders differ from shard 0's list stops obeying, and goes on serving.
- No append waits for another shard, except the first of a transaction.
"""

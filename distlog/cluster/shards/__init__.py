"""Joins several Raft groups into one cluster.  state/shards/ has the replicated part.

In this package, a *group* is a Raft group, unless it is called a consumer group.  The cluster
metadata names the group that serves each shard, and a *replacement* gives a shard another group.
An *image* is a full copy of the cluster metadata.

    the controller's leader                               a data shard's leader
    publisher.py   <- Poll(last applied metadata record)  fetcher.py
                   -- the next metadata records ------->  proposes `ApplyMetadata` for each

    shards.py      what the rest of a node knows about the shards: `ReplicatedLog.shards`
    states.py      the states of a shard, and their rights; own_state.py gathers the facts
    gate.py        admits commands, and waits until the shards have applied their metadata
    contacts.py    remembers the polls of each data shard
    placement.py   chooses the shards of new partitions
    usage.py       measures a shard's free space and writes, which its polls report
    owners.py      asks other shards about their partitions
    cutovers.py    holds the requests for moving partitions during a cutover
    transactions.py, controller_facts.py   serve Kafka's transactions, and its tools
    trim_limits.py asks the controller which finished records the consumer groups still need
    recovery.py    replaces and removes shards, with registration.py, waiting_groups.py, merging.py
                   and plans.py
    holdings.py, moved_partitions.py       find the copies of moved partitions for a replacement
    schema_uploads.py, schema_merging.py   give a new controller the data shards' schemas
    links.py       carries all calls, on the peer port

The states of one Raft group:

    REGISTERING ---- applies its first image --------.
    VERIFYING ------ its polls match, or 5 s pass ---+--> ACTIVE <--> STALLED
    RESTORED ------- meets the shards of its backup -+      |           |
    RECOVERED ------ `distlog shard replace` --------'      |           |
        ^                                               a poll proves lost history
        |                                                   |   (also while VERIFYING)
        '----------- `distlog recover` --------------- DIVERGED

    ACTIVE --------- a node that has just started leads -------> VERIFYING
    any state ------ `distlog recover`, `distlog restore` -----> RECOVERED, RESTORED
    any state ------ learns of its replacement or removal -----> RETIRED

A data shard is stalled while it cannot apply metadata.  The controller is stalled while an unlisted
group has newer metadata than the controller.

Invariants:
- A group fences itself if it has lost a metadata record that the other side has seen.  It stays
  fenced until `distlog recover`.  Only the poll of a registered group proves such a loss, and the
  side that lacks the record first passes a read barrier.  Silence proves nothing, and no group
  fences another.
- While either side takes writes, the controller publishes a no-op record every 2 s.  A rollback
  loses these records too, so the other side notices it.
- The controller answers a client only after the shards concerned have applied the metadata.  A
  repeated request waits too, even if its answer is "exists" or "not found".
- No append waits for another shard, except the first of a transaction.

Fencing has three gaps (docs/decisions/shards.md):
- A loss of only the writes since the last no-op record goes unnoticed.
- A shard that was rolled back serves while it cannot reach the other side.
- A replaced group still acknowledges writes until it reaches a shard that knows of its replacement.
"""

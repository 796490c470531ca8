"""The replicated state that joins several Raft groups, the *shards*, into one cluster.

Shard 0 is the *controller*.  It owns the *cluster metadata*: topics, users, rules, quotas, queues,
schemas and the shards.  Each *data shard* has a copy, and stores only its own partitions.

    controller   a command changes the metadata, and adds a record to each shard's metadata log
    data shard   `ApplyMetadata` applies the records, each once, by their numbers
    controller   `TruncateMetadata` drops the records that the shard has applied

records.py declares the metadata records, and table.py stores the shards and their logs.
ownership.py names the owner of each partition, and moves.py stores the newest move.
state/metadata/ builds and applies the records, and cluster/shards/ carries them.

Invariants:
- A cluster without shards has an empty table, which no checkpoint stores.
- Only `DropTopic` and the end of a `Move` delete records.  A topic's absence from an image does
  not.
- No metadata record creates the log of a partition that has changed its owner.
"""

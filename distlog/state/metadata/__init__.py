"""The cluster metadata: how the controller publishes it, and how the data shards apply it.

    changes              turns topics, users, rules and quotas into metadata records, and back
    queue_metadata       the same for queues
    schema_metadata      the same for the schema registry
    leader_epochs        lets new partitions begin above the leader epochs of deleted ones
    transaction_copies   gives a data shard a copy of each open transaction that writes to it
    replacement          repairs the controller's state after a shard has lost history
    dead_letter_gaps     finds the shards on which a queue has no place for its dead letters

These files work on the whole `State`.  state/shards/ has the records and their table, which are
a part of it.
"""

"""The replicated state that joins several Raft groups, the *shards*, into one cluster.

Shard 0 owns the *catalogue*: topics, users, rules, quotas, queues and the shards themselves.
Each further shard has a copy, and stores only its own partitions.

    shard 0         a command changes the catalogue, and adds an order to each shard's list
    further shard   `Obey` applies the orders, each once, by their numbers
    shard 0         `ForgetOrders` drops the orders that the shard has applied

orders.py declares the orders, and table.py stores the shards and their lists.
state/catalogue.py builds and applies orders, and cluster/shards/ carries them.

Invariants:
- A cluster without shards has an empty table, which no checkpoint stores.
- Only the order `DropTopic` deletes records.  A topic's absence from an image does not.
"""

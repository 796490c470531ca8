"""The parts that make several nodes one cluster.

The core, from the bottom up.  It imports no feature.

    transport        connections between nodes
    discovery        how nodes find each other
    raft             one voter: pysyncobj, and the rules around it
    replica          drives the voter from the event loop
    forwarding       carries calls from one member to another
    pipes            the same for relayed gRPC calls
    rounds           starts the rounds of background work
    access           the policy, users and quotas
    reads            reads of local and archived segments, and the status of a node
    writes           proposes appends and other commands
    peers            the interface to the other nodes
    preconditions    changes an object only if it has the version that its caller has seen
    shards           joins several Raft groups into one cluster
    admin            changes topics and members
    core_log         assembles these parts, and calls them through the life of a node

The features.  A new one also needs a line in the import contract of the core (pyproject.toml).

    groups           coordinates consumer groups
    transactions     coordinates Kafka's transactions
    kafka_producers  checks the batches of Kafka's producers
    keys             reads and conditions by key
    queues           hands out the records of queues, and stores their outcomes
    schemas          judges new schemas, and decodes records
    moves            moves partitions between shards
    retention        trims old records
    compaction       keeps the last record of each key
    archive          moves old segments to an object store
    backups          reads out the state of one point in time

Above both:

    replicated_log   adds the features to the core; the entry point for the servers
    snapshot         transfers state to a node that is far behind, and repairs damaged segments

Four files in `shards/` carry features across shards, and only `replicated_log` imports them:
controller_facts, group_losses, transactions and trim_limits.
"""

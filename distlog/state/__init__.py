"""The replicated state: the topics, producers, groups and users that result from applying the committed entries.

    commands       the commands in an entry, and their encoding; results: the outcome of each command
    machine        applies entries: the only writer of topic logs
      topics       topics, their partitions and their files; settings: the settings of a topic
      producers    deduplicates the appends of idempotent producers; kafka_producers: the same for Kafka clients
      groups       consumer groups; group_commands: the encoding of their commands
      transactions Kafka's transactions: their ids, ranges and staged offsets; transaction_commands: their commands
      cleaning     compaction; cleaning_commands: its commands
      archiving    tiered storage; archive: the segments of a partition that are in the object store
      access       encodes policy rules and users, and holds the user table
    configuration  the members of the cluster
    checkpoint     the whole state after one entry, as a file

Invariants
- The same entries give the same state, and the same files, on every node.  Applying an entry reads no clock, no random number and no
  local setting.
- Logs hold committed records only, so a log is never rolled back.

Any change to the effect of an entry requires a new cluster level (distlog/cluster/replica/cluster_level.py).
"""

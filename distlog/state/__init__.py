"""The replicated state: the topics, producers, groups and users that committed entries build.

    machine                 applies entries: the only writer of topic logs
    commands                the table of all commands, and the codec of entries
      entry                 the headers of entries and commands
      fields                texts and bytes with a prefix of their size
      kinds/                the commands by subject, with their codecs, levels, checks and effects
      transaction_commands  the commands that the table of transactions takes
      results               the outcomes of commands
    checkpoint              the whole state after one entry, as a file
      image                 the same state as a value
    tables                  `State`, which holds all tables, and their sections in the checkpoint
      topics                topics, their partitions and their files
      settings, configs     the settings of a topic
      producers             deduplicates the appends of idempotent producers
      kafka_producers       the same for Kafka clients; `window_rows` keeps the order of its rows
      groups                consumer groups
      queues                the settings of queues, and their unfinished records
      transactions          Kafka's transactions: their ids, ranges and staged offsets
      archive               the segments of a partition that are in the object store
      tombstones            the age of the tombstones that compaction has kept
      shards                the shards, and their metadata logs
      schemas               the schemas and subjects of the schema registry
      quotas                the rate limits of clients
      access                encodes policy rules and users, and holds the user table
    metadata                what the controller publishes to the data shards
    moves                   the phases of a move, and their effects on its two shards
    finished                finds the records that all readers of a topic have finished
    configuration           the members of the cluster

Invariants
- The same entries give the same state, and the same files, on every node.  Applying an entry reads
  no clock, no random number and no local setting.  Segment sizes are replicated.
- Logs hold committed records only, so a change of leader never shortens a log.
- Only `AppendMirrored` adds records to a mirror topic, and an ordinary topic never becomes one.  So
  each of its offsets holds the source's record, or none
  (docs/decisions/backups.md#mirroring-preserves-offsets).

Any change to the effect of an entry requires a new cluster level (base/levels.py).
"""

"""Tables: the latest value of each key of a topic, in the client's memory.

    Table             lookups, `latest`, `put`, `delete`
      Waits           limits a caller's wait, and names the transaction that holds the table back
      TableFollower   loads and follows the topic; reloads it if a deletion may be missing
        TopicLoad     one pass over the topic from its start: a PartitionReader for each partition
          Contents    decides which record of a key is the latest; no I/O
        TopicWatch    waits for a change of an idle topic
        Changes       the changes that one reader has not taken yet
    KeyMethods        ask a node's key index instead, for `Client.history` and `last_record`

Invariants
- Lookups see only a load that has reached the end of the topic.
- A table that has caught up equals a newly opened table.  There is one exception, because tables
  forget tombstones, as compaction does: a value can arrive after a tombstone that is in another
  partition and has a later time.
- A conditional write appends only at the offset up to which the table has read the partition.  In a
  topic with a key index, only the key must be unchanged.

Deliberately absent: a copy on disk.
"""

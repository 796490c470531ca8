"""Raft's log on disk: one voter's entries, term and vote, as an append-only stream of operations.

    journal     entries in memory and in files; tracks which operations are durable, and which
                the node may acknowledge
    format      the encoding of an operation (docs/change/formats.md)
    recovery    reads the files at startup, and distinguishes a torn tail from corruption
    sync        schedules writes and syncs, and reports their completion
    durability  the setting that decides whether an acknowledgement waits for the fsync

Invariants
- No operation is overwritten.  A truncation is an operation, too.
- After a crash the journal holds a prefix of its operations.  This prefix includes every durable
  operation.

Deliberately absent: the meaning of entries (distlog/state), and the rules for votes and
acknowledgements (distlog/cluster/raft).
"""

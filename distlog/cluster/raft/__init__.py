"""One Raft voter: messages and time go in, messages and committed entries come out.

    voter               the entry point: receive a message, tick, propose, apply
      rules             the Raft guarantees that pysyncobj lacks, and the failures that they prevent
      pysyncobj_adapter the only importer of the library, which elects, replicates and commits
      progress          the leader's view of each follower: match index, next index, disk space
      elections         the election timer and pre-vote
      space             disk space accounting for unapplied entries, and the handling of a full disk
    messages            the messages between nodes, and their encoding
    read_index          confirms that a read sees every acknowledged write
    transfer            leadership transfer
    entry_traces        OpenTelemetry spans for single entries

Invariants
- A node sends a vote or an acknowledgement only after the journal operations that it depends on are
  durable (`PersistenceGate`).  The leader counts its own copy of an entry only once it is durable
  (`CommitGate`).  With durability OS, entries need only be written.
- A voter starts an election only if a majority would vote for it (`PreVote`), or if the leader
  hands over to it.
- The newest configuration in the journal is in force, committed or not (`ConfigurationLog`).
- A voter accepts an entry only while its reserve of disk space covers all its unapplied entries.
  `Space.admissible` has the exceptions.
- No flag disables a rule.  Tests build a node without one, and see it fail.

Deliberately absent: sockets, timers, threads, files other than the journal, and the meaning of
commands.  Of `state`, this package imports only `entry` and `configuration`, and of `storage` only
the journal.
"""

"""Drives Raft from the event loop: an append is acknowledged when a majority has it on disk and the leader has applied it.

    replicated_log      the entry point for services: append, read, wait, change topics
      log_settings      its limits and intervals
      proposals         packs waiting commands into entries, and returns their results
      gathering         how long those commands wait for others
      replica           the loop: receive, propose, tick, sync, apply
        members         adds, promotes and removes members, one change at a time
        checkpoints     writes checkpoints, compacts the journal, and recovers at startup
        cluster_level   tracks which parts of the replicated format all members support
        delegation      forwards a few commands of Kafka clients from a follower to the leader
        stalls          measures how long the event loop is blocked
      leader_clock      the time that the leader stamps and trims by, guarded against wrong clocks
      tails             readers that wait at the end of a log
      retention         trims old records, on the leader
      compaction        compacts partitions, on the leader; cleaner: chooses the surviving records
      archiver          moves sealed segments to the object store, on the leader; store_workers: runs the store's calls
      remote_reads      reads archived segments; searches: finds a time in a whole partition
      backups           fixes the state of one instant, and reads it out
      read_replicas     the followers to which the leader may send Kafka's consumers
      group_coordinator consumer groups, on the leader
        group_commits   batches their offset commits
        group_progress  their offsets and lag
        group_lifetime  expires idle groups, and logs their deletion
      access            the replicated access policy and users
      staleness         notices that this follower is too far behind to decide by them
      status            the status and readiness of a node
    formation           forms or joins a cluster, and decides which peers belong to it

It builds on three packages: `raft` implements one voter, `state` applies entries, and `storage.journal` stores Raft's log on disk.

Invariants
- An exception from the voter or the state machine stops the node: half-updated consensus state is never used again.
- A proposal's future resolves when this node applies the command.  If the node loses leadership first, the future raises OutcomeUnknown.

Deliberately absent: gRPC, Kafka's protocol, sockets, and threads that change state.
"""

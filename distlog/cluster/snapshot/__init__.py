"""Snapshot transfer.

A node that is too far behind for the leader's journal fetches a checkpoint and its segments from a
peer.

    the leader has compacted an entry that a follower needs -> CheckpointNeeded (raft/progress.py)

    file_channel   the FILES channel of a node, and the entry point
      messages     the channel's requests and responses
      catch_up     transfers a snapshot in rounds, then installs it
        transfer   one round: the checkpoint, the lists of segments, and the segments, which
                   storage/incoming.py stages
      source       serves the requests of peers
        kept_files keeps the segments of a checkpoint while a peer copies them
      scrub        rereads all segments, and replaces damaged segments with a peer's copies
        scrub_state   lets a pass continue after a restart
    install        replaces the node's state with a snapshot, atomically
    offline        changes a stopped node: `distlog cluster rejoin` and `distlog recover`
    new_history    turns a state into the first state of a new cluster, for recovery and restore

Invariants
- The node's state changes only after the complete snapshot is durable and verified.  One rename
  installs it.
- A checkpoint holds only committed entries.  So any node can supply it, and the leader may change
  meanwhile.
- Term and vote survive an installation, because they do not depend on the state.
- Staged segments stay useful: segments with the same base offset have the same bytes on all nodes.
- During a transfer, a node accepts no writes and keeps its vote.  It starts no election, because
  the leader sends it heartbeats.
- A node trusts a peer's bytes only if they match the batch table, the table matches the peer's
  list, and both match the checkpoint.
- No repair destroys the only copy.  Data that a repair does not serve stays among its replaced
  files (docs/decisions/recovery.md#a-repair-quarantines-records-instead-of-deleting-them).

Deliberately absent: durable transfer state on the source, a file that lists staged segments,
pushing, and compression.
"""

"""How a node that is too far behind for the leader's journal gets the state of its peers: by copying files.

    leader: a follower needs an entry that its journal has forgotten  -> CheckpointNeeded (cluster/raft/progress.py)
    FileChannel (file_channel.py)   the FILES channel of one node: everything below
      CatchUp (catch_up.py)           copies in rounds, then switches to the copied state; Leftovers removes unneeded segments
        Round (copying.py)              checkpoint, lists of segments, segments        <-> Source (source.py) of any peer
          Incoming                        staged, synced, checked (storage/incoming.py)
      Scrub (scrub.py)                reads all segments again, and replaces damaged ones with those of a peer
    switch.py                       the moment at which the copied state counts, and what follows from it
    offline.py                      the same for a node that does not run: `distlog cluster rejoin` and `recover`

Invariants:

- Nothing of the node's current state changes before the whole new state is durable and checked.  One rename switches between them.
- A checkpoint holds only committed entries, whichever node it comes from.  So it need not be the leader's, and the leader may change.
- Term and vote survive, because a node's promises do not depend on its state.
- Staged segments stay useful: segments with the same base offset have the same bytes on all nodes.
- A node that copies accepts no writes, keeps its vote, and starts no election, since the leader sends it heartbeats.
- Bytes from a peer are trusted only if they fit the batch table, the table fits the peer's list, and all of it fits the checkpoint's mark.

Deliberately absent: state about a copy on the node that it comes from, a file that lists staged segments, pushing, compression.
"""

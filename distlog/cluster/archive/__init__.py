"""Tiered storage: moves old segments to an object store.  `reads/` reads them from there.

    archiver    uploads sealed segments, and deletes unused objects, on the leader
    store_mark  tells the cluster's object store from an empty mount point, on every node
    heartbeats  tell a booted copy of the cluster from a former leader, so that sweeps spare it
    inventory   finds the archived segments that the store has lost

The archiver works in rounds, and keeps the invariants of `cluster/rounds.py`.

Invariants
- A segment is archived before it is dropped.  Nodes drop a segment for a local limit only after the
  leader has checked its object, and every connected member of the shard has read from it.
- Writes never wait for the store.
"""

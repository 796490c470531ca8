"""Takes, prunes and restores backups.

A backup is a checkpoint of each shard, the segments that these need, and one manifest.

    upload                     takes a backup, from the `node_stream` of any node
    node_choice                chooses the node for each attempt
    shared_instant             pauses the writes of all shards, to find them at one instant
    segment_repair             saves a segment that no node has intact
    restore                    makes a data directory from a backup, with a `selection` of topics
    isolation                  cuts a restored shard off from the cluster that was backed up
    download, salvage          fetch a backup's segments; save the intact parts of damaged segments
    history                    puts objects back that a running cluster's object store has lost
    transfers                  keeps several requests to a store in flight
    prune                      deletes old backups
    leases                     keep a prune from running beside a backup or a restore
    repository                 the backups at one URL: reads, writes and checks objects
    manifest                   names and formats (docs/change/formats.md)

Invariants
- The manifest is written last and deleted first, so a backup is finished or absent.
- An incomplete backup says so in its name.  It never displaces a complete one.
- An object's name fixes its bytes, so backups share objects.  A manifest names only objects that
  were read back and checked.
- The raft indexes order the backups of a cluster.  No deletion depends on their times.
- Everything in a store is untrusted input.  No path or key is read from the store: all are built
  from checked numbers.
- Memory holds the checkpoint, the list of segments, and the limited buffers of `transfers`.

Deliberately absent: encryption, which stores offer, and compression, which producers offer.
"""

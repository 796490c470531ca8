"""Reads and conditional appends by key, in topics with `distlog.key.index.enable`.

    runs.py         the index of one partition: hashes and offsets, in memory
    indexes.py      keeps the indexes of a node current, within their memory limit
    reads.py        reads the records of a key, at any node
    candidates.py   fetches the records that an index names, and waits for their transactions
    wait_limit.py   limits the waits of one call
    conditions.py   checks conditions at the leader, and proposes an ordinary `Atomic`
    placement.py    keeps each key in its partition, also in new compacted topics

A ready leader has applied all entries of earlier terms, and every later entry is its own proposal.
So it knows all records that can precede its next entry.  By log matching, that entry commits only
after exactly these records, and a condition that the leader has checked holds where it is applied.

Invariants
- Every record of an indexed topic is in its key's partition.
- Only the leader checks a condition on a key (docs/decisions/keys.md).
- An index only names candidates.  All answers come from the log, so dropping it changes none.
- Every record with a key, from the partition's start to the index's end, has a row.  A damaged
  batch stops the index, which never skips one.
- `apply` never reads an index, and an unconditional write never waits for one.
- Nothing yields between the last look at the log and the proposal.
- A proposal in flight may still fail.  So a condition waits for it, and never counts it.
- A retry is recognised before a refusal is raised.

Deliberately absent: an index on disk, and a check by the followers.
"""

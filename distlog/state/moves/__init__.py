"""Moves partitions between shards: the replicated part.  cluster/moves/ drives it.

The controller decides each phase, and publishes it in the metadata record `Move`:

    WAITING --resume--> COPYING --> QUIESCING --> SEALED --> COMMITTED --> DONE
       ^                   ^            |           |
       '--- third failure -+-- failure -+-----------'        any phase before COMMITTED -> CANCELLED

    phase       the source                                     the target
    COPYING     serves, and suspends compaction                copies batches into parked logs
    QUIESCING   admits no new transaction, hands out no job    the same
    SEALED      parks its logs, and refuses all requests       copies the tail and the handovers
    COMMITTED   the same                                       serves, once its digest matches
    DONE        deletes its logs, and names the new owner      serves

    transitions   the state machine, on the controller
    following     what each phase does to the source and the target
    handover      takes a partition's rows out of the tables, and puts them back
    repair        what `distlog shard replace` does to moves and moved partitions
    refusals, queue_refusals   what cannot move

A *parked* partition has logs, which checkpoints, snapshots and backups keep like any others.  But
all code that serves clients sees a `ForeignPartition`, so it needs no rule for moves.

Deleting a topic before the commit is a step with fewer partitions.  It keeps the phase, but takes
SEALED back to QUIESCING, without counting a failure.  Deleting the last topic cancels the move.

Invariants:

- At most one shard serves a partition.  The source never unseals by itself, and the controller
  cancels after the commit only in a replacement, if the target has lost its copy.
- One record changes both the phase and the owner.
- The new owner has every retained record at its offset, and recognizes the same retries.
- An owner without a complete copy is offline.  It starts empty only if the operator agrees.
- Only DONE deletes the source's logs, and the target serves before that.
"""

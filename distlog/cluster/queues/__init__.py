"""The engine of queues, on the leader.

Python workers, Kafka's share groups and the HTTP API all use this engine.

    coordinator   the entry point: members join, renew their locks, and leave
    takes         waits for work, reads records, and locks them for a member
    outcomes      ends locks, and decides between finishing, a retry and a dead letter
    job_cutover   the part of queues in a move between shards
    upkeep        the periodic work
    running_queues the members and dispatchers of this term, which the files above share
    queue_admin   creates, describes, resets and deletes queues
    across_shards joins the parts of queues that several shards have
    mirrored      keeps the queues of a standby at their source's place
    shard_calls   asks those shards about their parts
    starts        decides where a queue begins in a topic
    changes       orders the changes of topics and settings, so that permission checks stay valid
    job_list      lists the unfinished jobs, with their last_errors and Celery's task_names
    job_changes   retries and cancels single jobs
    redrive       sends dead letters back
    settling      proposes outcomes and dead letters; dead_letter_targets: where these go
    wakeups       knows which partitions have work, and wakes one waiting member
    folding       folds the delayed jobs beyond a queue's limit into few rows
    read_ahead    reads delayed jobs shortly before they are due
    unread_delays finds the delayed jobs that no worker has reached, for the counts
    dispatch      decides which records of one partition a member gets; no clock, no event loop
    key_lines     lines up the jobs of an ordered queue by key
    turns         keeps retries from starving new jobs
    crashes       finds the record that crashes its workers, and spares its neighbours
    schedule      finds delayed rows in the order of their times
    capacity      the limits of delayed, retried and blocked jobs
    record_cache  reads and decodes records
    disk_cache    keeps archived batches on the disk while their jobs become due

    take     wait -> read -> lock -> confirm leadership -> deliveries
    settle   unlock -> propose -> applied -> confirmed

Outcomes are replicated (state/queues/).
Locks and members are not replicated, so handing out a record proposes nothing.
The exception is an embedded log, which dies with its workers.  For each lock, it stores in advance
the row that the record would have after a crash.

With shards, each leader runs the engine for its own partitions.  Only shard 0 creates queues and
adds topics to them (state/metadata/queue_metadata.py), and every worker is a member there, too.
A move (state/moves/) carries positions, but no locks.  So the source hands out no jobs of quiesced
partitions, and the seal waits until `running_jobs` finds none.

Invariants
- The replicated state alone says whether a record is unfinished, and when the record is due.  The
  leader's own lists only say where to look.
- A record has at most one lock, and no lock while its outcome is proposed but not applied.
- Records are delivered only after a majority has confirmed the leader.  So a leader that is cut off
  cannot repeat jobs that its successor has finished.
"""

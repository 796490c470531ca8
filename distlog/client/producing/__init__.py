"""Writes records: in a producer's pipeline, one at a time, or as a transaction.

    Producer -----> Admission --+
                        v       v
    SyncProducer --> Intake --> Accumulator --> a Window and a Sender for each shard: the Pipeline
                        |                          |        '--> Pages --> the futures
                        '--------------------------+--> UnacknowledgedRecords (`results/`)

    producer, session     the program's handle; the task that delivers, the flushes and the ends
    admission, intake     take the records of calls in order; queue the records of any thread
    accumulator           puts records into windows; `partitioning` chooses their partitions
    lines                 keep the order of the calls that must wait
    window, sender        cut blocks, number them, and send them again after a broken stream
    pipeline, opening     get the producer's identity, and decide what a failure means
    regrouping            sorts unwritten records anew if the number of partitions has changed
    pages                 hold each record's outcome, for `futures` and `sync_future`
    single_records, sharded_records, repeats   `Client.produce`
    atomic_writes         transactions; like `Client.produce`, they borrow `identities`
    conditional_records   `Client.produce` with `if_offset`, whose callers share transactions
    traced                the OpenTelemetry spans of all these writes

A producer's record has these states:

    (in the intake) --> in an open block --> cut <--> in flight --> acknowledged
           |                    |             |           |
           '--------------------+-------------+-----------+--> failed

A producer's session ends in one of five ways:

    method    caller                            flushes   records that may be lost
    close     the program                       fully     raise their error
    abort     the program                       no        only fail their futures
    give_up   a `with` block, on an exception   briefly   are logged
    drop      `give_up`, or a closing client    no        are logged
    abandon   the end of its handle             fully     are raised by the client's `close`

The client's event loop owns all state.  Other threads only add to an intake, use pages, read the
backlog, and note received failures, turned-down calls and the ends of inputs.  Signal handlers may
do that too: the event loop waits only for one lock, which is reentrant, and only after a failure.

Invariants:

- A call or a record in the intake waits only for those with lower serials, so none waits for ever.
- A block that the log may hold keeps its identity and its sequence, so no retry writes it twice.
- A record's serial is in a line, the intake, a block or a loss until the record is acknowledged.
  The next place takes the serial before the previous one drops it.
- After a failure, a producer writes no later record, unless the program has chosen
  `stop_on_failure=False`, or the record was refused for its size or its partition.

Deliberately absent: a buffer on disk.
"""

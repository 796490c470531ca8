"""The replicated state of Kafka's transactions.

The design is in docs/decisions/transactions.md.

    table           one row for each transactional id; checks and applies the commands
      participants  the partitions and groups that open transactions have added
      staged        the offsets that open transactions will commit
      partitions    for each partition, the records of open transactions and the aborted ranges
        aborted     finds aborted batches, and removes them from a read
    limits          the limits of all these tables

On a data shard, the table has only copies of open transactions
(state/metadata/transaction_copies.py).

Invariants
- One command ends a transaction, in all its partitions and groups on one shard.  That command
  writes to no log, and no limit can refuse it.
- A record of a transaction is in an open range until the transaction ends, and then in an aborted
  range unless it was committed.
- A write may open a transaction, or join a transaction that has not added its partition or group,
  only if no transaction has ended in the write's epoch.  Otherwise it might be a late write of the
  ended transaction.
- Logs also hold the records of open and aborted transactions.  `TopicReads.read` hides them unless
  the caller asks for them (docs/decisions/transactions.md#kafkas-transactions-have-no-markers).

Deliberately absent: markers in the logs, and the states in which Kafka writes them.
"""

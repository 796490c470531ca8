"""Records as bytes: pure functions, without files or an event loop.

block        a batch of records: in transit, in the journal and on disk
kafka        Kafka's record batches
partitions   the names of logs
"""

"""The port for Kafka clients: they produce and consume as with Kafka's own brokers.

    socket -> KafkaConnection (connection.py) -> Request -> service -> ReplicatedLog    the same log that serves gRPC
                                                   |
                                                   +-- produce.py, fetch.py, offsets.py, metadata.py, cluster.py
                                                   +-- groups.py                                  consumer groups
                                                   +-- administration.py, configs.py, log_dirs.py through topic_changes.py
                                                   +-- login.py, users.py, acls.py                security

    port.py         the address of the port, from the operator's settings        listen.py    all connections, and all services
    apis.py         the requests and versions that a node answers, with the permission for each
    reading.py      the bodies of requests as values                             encoding.py  the encoding of their fields
    caller.py       the client of a connection, and its permissions              permission.py  checks names and permissions
    error_codes.py  the Kafka error for each error of distlog
    limits.py       every limit of this package                                  pacing.py    large requests in small steps

Invariants
- The answer to a Produce leaves after a majority has the batch, whatever `acks` says.
- A connection proposes its batches in the order of its requests, and its commits, too.
- A request that waits for other clients, as JoinGroup does, delays only its own connection, and ends with it.
- Some errors make a client give up, jump to another offset or lose its sequence.  A node answers these only after it has confirmed that it
  still leads: a leader that was cut off does not know what its successor has accepted.
- The policy treats each request like the same call of gRPC.
- Kafka's record batches are stored and sent as their producer made them (`distlog.kafka_batches`).

Deliberately absent: transactions, fetch sessions (clients then name all partitions each time), topic ids, and reading from followers.
"""

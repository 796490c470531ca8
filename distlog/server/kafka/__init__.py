"""The port for Kafka clients: they produce and consume as with Kafka's own brokers.

    socket -> connection.py -> Request -> table.py -> codec.py -> handler in apis/ -> ReplicatedLog, the same log that serves gRPC
                    ^                                                 |
                    +------------------- codec.py <- response <-------+

    listen.py       opens and closes the port            context.py  what all connections and handlers share
    table.py        the APIs that a node serves          apis/       a file for each: its versions, its permission and its handler
    request.py      `Api` and `Request`                  caller.py   the client of a connection
    messages/       generated declarations (schema.py)   codec.py    reads and writes messages by their declarations
    error_codes.py  the Kafka error for each of ours     limits.py   every limit of this package

Fetch has three more files: fetch_sessions.py remembers a consumer's partitions, fetch_encoding.py reads and writes the messages, and
follower_reads.py chooses the node that serves the consumer.  The other files hold code that several handlers use.

Invariants
- The response to a Produce leaves after a majority has the batch, whatever `acks` says.
- A connection proposes its batches in the order of its requests, and its commits, too.  No batch overtakes one that lacks room.
- A request that waits for other clients, as JoinGroup does, delays only its own connection, and ends with it.
- Some errors make a client give up, jump to another offset or lose its sequence.  A node sends these only after it has confirmed that it
  still leads: a leader that was cut off does not know what its successor has accepted.
- The policy treats each request like the same call of gRPC.
- Kafka's record batches are stored and sent as their producer made them.

Deliberately absent: forwarding of Produce and Fetch.  A node names the leader or a follower, and the client connects to it.
"""

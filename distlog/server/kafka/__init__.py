"""The port for Kafka clients: they produce and consume as with Kafka's own brokers.

    socket -> connection.py -> Request -> table.py -> codec.py -> handler in apis/ -> ReplicatedLog
                    ^                                                 |               (shared with
                    +------------------- codec.py <- response <-------+                gRPC)

    listen.py, connection.py   open the port, and read the requests of one client
    table.py, dispatch.py      list the APIs and their scopes, and run their handlers
    apis/                      a file for each API: its versions, its permission and its handler
    steps/                     steps that several handlers share
    handling/                  the request, its caller, and the state that all connections share
    messages/                  generated declarations
    wire/                      reads and writes messages by their declarations; error codes

Each part imports only the parts below it in this list.

Invariants
- The response to a Produce leaves after a majority has the batch, whatever `acks` says.
- A connection proposes its batches and its offset commits in the order of its requests.  No batch
  overtakes an earlier batch that waits for room.
- A request that waits for other clients, as JoinGroup does, delays only its own connection, and
  ends when that connection closes.
- Some errors make a client give up, jump to another offset or lose its sequence.  A node sends
  such an error only after it has confirmed that it still leads: a leader that was cut off does not
  know what its successor has accepted.
- The policy treats each request like the equivalent gRPC call.
- Kafka's record batches are stored and sent as their producer made them.

Deliberately absent: forwarding of Produce and Fetch.
A node names the leader or a follower, and the client connects to that node.
"""

"""Connections between nodes: one TCP connection for each pair, with frames of several channels.

    network        `PeerNetwork` admits peers, enforces deadlines, and reports through `PeerEvents`
      connection   bytes in, events out: frames with a size, a checksum, a channel and a group id
        handshake  the messages that identify both ends: Greeting, Accepted, Refused, Alive
      pairing      chooses one connection when both nodes have dialled
      dialling     opens connections, with backoff
    log_throttle   limits the rate of log lines about peers

`PeerConnection` and `Pairing` use no asyncio, time or sockets.  `PeerNetwork` does not parse bytes.
The network, the clock and the random generator are interfaces (base/runtime.py), so the simulation
runs this code on virtual time.  docs/change/protocol.md describes the bytes.

Invariants
- No frame travels before the handshake ends.  In the handshake, each end sends its node id, the
  random id of its data directory and its cluster id, and accepts the other end.  A node with a
  known name and a wiped disk is another node.  A refused node learns the reason, and logs it.
- Each pair of nodes has one live connection.  A peer that dials again replaces the old connection
  at once, even if that connection is healthy.  `pairing` makes both ends choose the same
  connection.  A replaced connection delivers nothing after `peer_disconnected`.
- While a process is connected, another process with its identity is refused.  If the connected
  process answers afterwards, the other one is a copy, and stays refused.  A copy that learns this
  from a peer that has never admitted it closes all its connections permanently.
- The frames between `peer_connected` and `peer_disconnected` are a prefix of the frames that the
  other end sent between the same two events: in order, without gaps or duplicates.  The last frames
  may be lost, because nothing is sent twice.
- `send` only queues.  It never calls back, so any code may call it, even an event handler.
- Everything has a limit (`limits`): the bytes and the time of a handshake, unidentified
  connections, frames, queues and silence.
- Invalid bytes from a peer close its connection, and have no other effect.  The names that a peer
  sends are only compared and logged.
- Before the cluster has formed, connections only exchange greetings (`hello_received`).
  `restart_connections` then makes every node greet again, and `peer_connected` means that both ends
  belong to the same cluster.

Deliberately absent: acknowledgements and retries (Raft repeats what matters), ordering between
connections, routing through a third node, discovery of addresses, compression, and threads.
Encryption wraps the transport, below this package.
"""

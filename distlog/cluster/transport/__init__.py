"""How nodes talk to each other: one TCP connection per pair, carrying frames of several channels.

    PeerNetwork (network.py)      who is welcome, deadlines, what is logged, when to dial again; tells its owner by PeerEvents
      Stream                        one connection on its asyncio transport; gathers the frames of one step in one write
        PeerConnection (connection.py)   bytes in, events out: the handshake, and frames with size, checksum, channel and group
          handshake.py                     who is who: Greeting, Accepted, Refused, Alive
      Pairing (pairing.py)          which connection of a pair counts, when both nodes dialled
      Dialler (dialling.py)         opens connections, backs off

`PeerConnection` and `Pairing` know nothing of asyncio, time or sockets.  `PeerNetwork` knows nothing of how bytes become messages.  The
network, the clock and the random generator are ports (`runtime.py`), so a simulation runs this very code on virtual time.
docs/change/protocol.md has the bytes.

Invariants:

- No frame travels before the handshake is over.  Each end has told the other its node id, the random id of its data directory and its
  cluster id, and each has accepted the other.  A node with the right name and a wiped disk is a stranger.  A refused node is told why,
  and logs it.
- Each pair has one live connection.  A peer that dials anew replaces the old connection at once, even one that still looks healthy, and
  the rules of `pairing.py` make both ends choose the same one.  A connection that has lost delivers nothing after `peer_disconnected`.
- The frames between `peer_connected` and `peer_disconnected` are the beginning of what the other end sent between the same two events:
  in order, without gaps or repetition.  The end may be lost, since nothing is sent twice.
- `send` only queues.  It never calls back, so it may be called from anywhere, even from an event.
- Everything has a limit (`limits.py`): bytes and time before the handshake is over, strangers, frames, queues, silence.
- Bytes from a peer can close its connection and do nothing else.  Names that it sends are only compared and logged.
- Before the cluster has formed, connections only exchange greetings (`hello_received`).  `restart_connections` then makes every node
  greet again, and `peer_connected` means that both sides belong to the same cluster.

Deliberately absent: acknowledgements and retries (Raft repeats what matters), ordering between connections, routing through a third node,
discovery of addresses, compression, and threads.  Encryption wraps the transport, below this package.
"""

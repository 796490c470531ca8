"""Runs a call at the member that its header `distlog-route` names.

    client -> entry node == a pipe on a peer connection or link ==> target -> ordinary handler

    entry_node  the node that the client has reached: passes bytes in both directions
    target      the named node: runs the handler with a stand-in for gRPC's context
    rights      refuses calls that would gain a right by their choice of the entry node
    messages    the first and the last message of a call

`cluster/pipes.py` carries the messages, and `node/relay_routes.py` finds the connection.

Invariants
- Without the header, nothing is relayed.
- A call makes one hop, between connected members.  The entry node never dials, retries or parses.
- A relayed call has the permissions of a direct call to its target, whose ordinary handler does
  login, permissions, quotas and audit.  So a handler may use only the part of gRPC's context that
  handling/context.py declares
  (docs/decisions/routing.md#a-header-asks-a-node-to-relay-a-grpc-call).
- NOT_RELAYED means that no handler has started.  A call that breaks later ends with UNAVAILABLE
  and no reason, like a broken connection, because its outcome is unknown.
"""

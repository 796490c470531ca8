"""How a node finds and joins its cluster, what it knows about the other nodes, and how it leaves.

    joining         joins an existing cluster, or forms a new one with other empty nodes
    formation       the rules: when empty nodes may form a cluster, and which peers belong to it
    first_start     keeps an empty node from forming a cluster alone while members dial it
    known_peers     the other nodes: their hellos, their addresses, and which of them may connect
    node_discovery  connects the discovery backend with the node
    discovered      what the backend sees, for both `known_peers` and `node_discovery`
    leaving         removes the node from its cluster permanently
    member_calls    the gRPC calls of a joining or leaving node to the members

Only `cluster.replica` changes the members, by journal entries.
This package takes no part in votes, and uses no files of the log.

Invariant: an empty node forms no cluster alone while members dial it under its id (`first_start`).
"""

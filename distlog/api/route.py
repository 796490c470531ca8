"""The header with which a client asks the node that it reaches to relay a call to another one."""

# In the metadata of a call.  Its value is `leader`, `leader/SHARD`, or a `member_route`.
ROUTE = "distlog-route"
LEADER = "leader"


def member_route(cluster_id: str, node_id: str) -> str:
    """Return the route to a member.  `cluster_id` is the id of that member's own shard."""
    return f"{cluster_id}/{node_id}"

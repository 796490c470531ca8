"""Consumer groups: which member reads which partitions of a topic, and up to which offset.

    stored.py              replicated: the finished rebalances and committed offsets of all groups
    old_eviction.py        replicated: how older cluster levels make room in that table
    mirror_marks.py        replicated: whether `distlog mirror` may lower a group's offsets
    timing.py              replicated: the session timeouts and heartbeat intervals of groups
    classic.py             a group with Kafka's classic protocol: one member assigns the partitions
    cooperative.py         a group of distlog's own clients: the cluster's leader assigns them
    consumer.py            a cooperative group with Kafka's newer consumer protocol (KIP-848)
    epochs.py              the epochs that fence the members of such a group
    assignment.py          the leader's assignment: balanced and with few moves, or in ranges
    consumer_protocol.py   the encoding of all members' subscriptions and assignments

There is no clock, socket, disk or event loop here.  Each method receives the time, and responds
through a callback that came with the request.  `cluster/groups/group_coordinator.py` runs the
groups on the leader, and `group_lifetime.py` in the same package expires them.

Invariants:

- A member gets an assignment only after a majority has stored it.  So within one generation each
  partition has one owner, and a new leader continues where the old one stopped: it only starts the
  session timers again.
- Applying a commit checks its generation again.  A member that was replaced cannot overwrite the
  offsets of its successor.
"""

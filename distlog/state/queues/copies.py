"""The names by which `distlog mirror` copies queues to a standby (docs/decisions/backups.md).

The mirror reads its source with librdkafka, which has no call for the offsets of share groups.  So
it sends an OffsetFetch for a name that no group can have, and distlog answers with these entries:

    group                   topic      partition   offset              metadata
    QUEUE_PREFIX            OWN_DATA   0, 1, ...   0                   the name of a queue
    QUEUE_PREFIX + a name   OWN_DATA   0           its worker count    its settings, as JSON
                            a topic    a number    its first unfinished job
"""

QUEUE_PREFIX = "\x1fqueue:"
# No topic can have this name.
OWN_DATA = "distlog:queue"
# A queue has this setting from its first copy until its first worker.  Clients can neither list nor
# set it.
# Members are not replicated, so nothing else tells a new leader that the queue has had workers.
FOLLOWS_MIRROR = "distlog.follows.mirror"

"""What Metadata tells a producer of aiokafka about partitions without a leader.

    leader   a batch that is older than the request timeout   a record without a key
    -1       is dropped                                       goes to another partition
    -2       waits                                            may wait in this partition

aiokafka commits a transaction without a dropped batch, and without all later ones of its partition,
whose sequence numbers no longer fit.  A request for Metadata does not show whether its producer has
transactions, and the producer keeps the answer for later transactions.  So every producer gets -2
if the cluster may have transactions.
"""

import re

from distlog.base.shard_roles import CONTROLLER
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.steps.brokers import NO_BROKER_ID, ShardBrokers

# No broker has this id, but aiokafka takes it for a leader that it cannot reach.
UNREACHABLE_BROKER_ID = -2
# The default client ids of aiokafka's consumers and admin clients, and of the admin client of
# kafka-python 2.0, which sends the same requests.  Their producers have other ids.
NO_PRODUCER_CLIENT_ID = re.compile(rb"(aiokafka|kafka-python)-[0-9]+\.[0-9]+\.")


def missing_leader_id(context: KafkaContext, request: Request, brokers: ShardBrokers) -> int:
    """Return the id that tells this client that a partition has no leader."""
    if not request.caller.acts_like_aiokafka or NO_PRODUCER_CLIENT_ID.match(request.client_id):
        return NO_BROKER_ID
    # A node that knows no leader may have missed the first transactional id.  It also has no other
    # partition to offer for records without a key.
    if context.log.links.view(CONTROLLER).may_have_transactions or not brokers.knows_leader:
        return UNREACHABLE_BROKER_ID
    return NO_BROKER_ID

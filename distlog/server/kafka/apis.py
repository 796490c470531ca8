"""The requests of Kafka's protocol that a node answers, with their versions and the operation of each.

Clients get this list first (ApiVersions), and send nothing else.
"""

from __future__ import annotations

from dataclasses import dataclass

from distlog.security.operations import Operation


@dataclass(frozen=True, slots=True)
class Api:
    """A type of request.  The node answers versions `first` to `last`."""

    key: int
    name: str
    first: int
    last: int
    operation: Operation
    # The first version with compact strings and arrays, and with tagged fields at the end of structures.
    flexible_from: int

    @property
    def method(self) -> str:
        """The name in the audit log."""
        return f"kafka.{self.name}"

    def is_flexible(self, version: int) -> bool:
        return version >= self.flexible_from


PRODUCE, FETCH, LIST_OFFSETS, METADATA, API_VERSIONS = 0, 1, 2, 3, 18
CREATE_TOPICS, DELETE_TOPICS, CREATE_PARTITIONS = 19, 20, 37
INIT_PRODUCER_ID, OFFSET_FOR_LEADER_EPOCH, DESCRIBE_CLUSTER = 22, 23, 60
DELETE_RECORDS, DESCRIBE_LOG_DIRS, DESCRIBE_TOPIC_PARTITIONS = 21, 35, 75
DESCRIBE_CONFIGS, ALTER_CONFIGS, INCREMENTAL_ALTER_CONFIGS = 32, 33, 44
LIST_PARTITION_REASSIGNMENTS, DESCRIBE_CLIENT_QUOTAS = 46, 48
LIST_TRANSACTIONS, LIST_CONFIG_RESOURCES = 66, 74
FIND_COORDINATOR, JOIN_GROUP, SYNC_GROUP, HEARTBEAT, LEAVE_GROUP = 10, 11, 14, 12, 13
OFFSET_COMMIT, OFFSET_FETCH, OFFSET_DELETE = 8, 9, 47
DESCRIBE_GROUPS, LIST_GROUPS, DELETE_GROUPS = 15, 16, 42
SASL_HANDSHAKE, SASL_AUTHENTICATE = 17, 36
# Requests that a client may send while it logs in.
OF_LOGIN = (SASL_AUTHENTICATE, SASL_HANDSHAKE, API_VERSIONS)
DESCRIBE_ACLS, CREATE_ACLS, DELETE_ACLS = 29, 30, 31
DESCRIBE_USER_SCRAM_CREDENTIALS, ALTER_USER_SCRAM_CREDENTIALS = 50, 51

APIS: dict[int, Api] = {
    api.key: api
    for api in (
        # Versions 0 to 2 have old message formats, and the node refuses all their batches.  It announces them because librdkafka before
        # 2.11.1 compresses only for servers that know them.
        Api(PRODUCE, "Produce", 0, 12, Operation.WRITE_RECORDS, 9),
        Api(FETCH, "Fetch", 4, 12, Operation.READ_RECORDS, 12),
        Api(LIST_OFFSETS, "ListOffsets", 1, 11, Operation.DESCRIBE_TOPIC, 6),
        Api(METADATA, "Metadata", 0, 12, Operation.FIND_TOPICS, 9),
        Api(API_VERSIONS, "ApiVersions", 0, 4, Operation.DISCOVER, 3),
        Api(CREATE_TOPICS, "CreateTopics", 2, 7, Operation.CREATE_TOPIC, 5),
        Api(DELETE_TOPICS, "DeleteTopics", 1, 6, Operation.CHANGE_TOPIC, 4),
        Api(INIT_PRODUCER_ID, "InitProducerId", 0, 5, Operation.OPEN_PRODUCER, 2),
        Api(OFFSET_FOR_LEADER_EPOCH, "OffsetForLeaderEpoch", 2, 4, Operation.DESCRIBE_TOPIC, 4),
        Api(CREATE_PARTITIONS, "CreatePartitions", 0, 3, Operation.CHANGE_TOPIC, 2),
        # It tells no more than GetServers, which needs no permission.
        Api(DESCRIBE_CLUSTER, "DescribeCluster", 0, 2, Operation.DISCOVER, 0),
        Api(DELETE_RECORDS, "DeleteRecords", 0, 2, Operation.CHANGE_TOPIC, 2),
        Api(DESCRIBE_CONFIGS, "DescribeConfigs", 1, 4, Operation.DESCRIBE_TOPIC, 4),
        Api(ALTER_CONFIGS, "AlterConfigs", 0, 2, Operation.CHANGE_TOPIC, 2),
        Api(INCREMENTAL_ALTER_CONFIGS, "IncrementalAlterConfigs", 0, 1, Operation.CHANGE_TOPIC, 1),
        # It names every topic.
        Api(DESCRIBE_LOG_DIRS, "DescribeLogDirs", 1, 5, Operation.DESCRIBE_CLUSTER, 2),
        Api(DESCRIBE_TOPIC_PARTITIONS, "DescribeTopicPartitions", 0, 0, Operation.FIND_TOPICS, 0),
        # librdkafka looks for version 0.  The node refuses it: the messages behind it would have no header.
        Api(SASL_HANDSHAKE, "SaslHandshake", 0, 1, Operation.DISCOVER, 2),
        Api(SASL_AUTHENTICATE, "SaslAuthenticate", 0, 2, Operation.DISCOVER, 2),
        Api(DESCRIBE_ACLS, "DescribeAcls", 1, 3, Operation.MANAGE_ACCESS, 2),
        Api(CREATE_ACLS, "CreateAcls", 1, 3, Operation.MANAGE_ACCESS, 2),
        Api(DELETE_ACLS, "DeleteAcls", 1, 3, Operation.MANAGE_ACCESS, 2),
        Api(
            DESCRIBE_USER_SCRAM_CREDENTIALS,
            "DescribeUserScramCredentials",
            0,
            0,
            Operation.MANAGE_ACCESS,
            0,
        ),
        Api(
            ALTER_USER_SCRAM_CREDENTIALS,
            "AlterUserScramCredentials",
            0,
            0,
            Operation.MANAGE_ACCESS,
            0,
        ),
        # distlog has none of these.  Tools need an empty answer to go on.
        Api(
            LIST_PARTITION_REASSIGNMENTS, "ListPartitionReassignments", 0, 0, Operation.DISCOVER, 0
        ),
        Api(DESCRIBE_CLIENT_QUOTAS, "DescribeClientQuotas", 0, 1, Operation.DISCOVER, 1),
        Api(LIST_TRANSACTIONS, "ListTransactions", 0, 2, Operation.DISCOVER, 0),
        Api(LIST_CONFIG_RESOURCES, "ListConfigResources", 0, 1, Operation.FIND_TOPICS, 0),
        # It tells who leads, as GetServers does.
        Api(FIND_COORDINATOR, "FindCoordinator", 0, 6, Operation.DISCOVER, 3),
        Api(JOIN_GROUP, "JoinGroup", 0, 9, Operation.BE_MEMBER, 6),
        Api(SYNC_GROUP, "SyncGroup", 0, 5, Operation.BE_MEMBER, 4),
        Api(HEARTBEAT, "Heartbeat", 0, 4, Operation.BE_MEMBER, 4),
        Api(LEAVE_GROUP, "LeaveGroup", 0, 5, Operation.BE_MEMBER, 4),
        Api(OFFSET_COMMIT, "OffsetCommit", 2, 9, Operation.COMMIT_OFFSETS, 8),
        Api(OFFSET_FETCH, "OffsetFetch", 1, 9, Operation.READ_OFFSETS, 6),
        Api(OFFSET_DELETE, "OffsetDelete", 0, 0, Operation.CHANGE_OFFSETS, 1),
        Api(LIST_GROUPS, "ListGroups", 0, 5, Operation.LIST_GROUPS, 3),
        Api(DESCRIBE_GROUPS, "DescribeGroups", 0, 5, Operation.DESCRIBE_GROUP, 5),
        Api(DELETE_GROUPS, "DeleteGroups", 0, 2, Operation.DELETE_GROUP, 2),
    )
}

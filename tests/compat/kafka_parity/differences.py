"""The differences between distlog's answers and Kafka's.  docs/use/kafka.md shows both tables.

A pattern is a regular expression for the lines of `conversation.differences`.  It must still match one, so a fix removes its pattern.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Difference(NamedTuple):
    what: str
    comment: str
    # The pattern for some scenarios, whose names are separated by spaces.
    patterns: dict[str, str]

    def patterns_of(self, scenario: str) -> list[str]:
        return [each for names, each in self.patterns.items() if scenario in names.split()]


INTENDED = (
    Difference(
        "Produce 0 to 2 gets `UNSUPPORTED_FOR_MESSAGE_FORMAT`",
        "only clients older than Kafka 0.11 send it; Kafka 4 refuses it too",
        {"Produce": r" v[012] usual .*error_code: 0 -> 43$"},
    ),
    Difference(
        "An invalid topic name is an error at once, mostly `INVALID_TOPIC_EXCEPTION`",
        "Kafka treats it as a missing topic, but no retry can help",
        {
            "Produce ListOffsets OffsetForLeaderEpoch DeleteRecords CreatePartitions DeleteTopics": r"\$a b.*: 3 -> 17$",
            "OffsetFetch": r"\$a b.*: 0 -> 3$",
        },
    ),
    Difference(
        "Metadata returns a topic that it has just created",
        "Kafka makes the client ask again",
        {"Metadata": r"created on first use .*: (3 -> 0|absent -> present)$"},
    ),
    Difference(
        "The leader epoch is Raft's term. Every epoch ends at the end of the partition, and ListOffsets names none",
        "logs hold only committed records, so consumers have no truncation to detect",
        {
            "Metadata DescribeTopicPartitions OffsetForLeaderEpoch": r"leader_epoch: 0 -> 1$",
            "OffsetForLeaderEpoch": r"later epoch .*(leader_epoch: -1 -> 1|end_offset: -1 -> 2)$",
            "ListOffsets sequences": r"ListOffsets.*leader_epoch: 0 -> -1$",
        },
    ),
    Difference(
        "A Fetch opens no session if it names no topic that the client may read",
        "such a session would only take memory; the client names its partitions again",
        {"Fetch": r"session without topics .*session_id: set -> unset$"},
    ),
    Difference(
        "In a fetch session, the id of a deleted topic gets `UNKNOWN_TOPIC_ID`",
        "Kafka remembers the name, and sends other errors; each makes clients refresh their metadata",
        {"Fetch": r"v1[3-8] topic of a session .*error_code: (3|103) -> 100$"},
    ),
    Difference(
        "A Fetch by topic id lists each topic once",
        "Kafka lists it again for its partitions with errors; clients read both forms",
        {
            "Fetch": r"v1[3-8] odd partitions \| responses\[\$t\+?\].*: (present -> absent|absent -> present)$"
        },
    ),
    Difference(
        "CreateTopics with `validate_only` returns no topic id",
        "Kafka makes one up, which no topic will have",
        {"CreateTopics": r"validate only .*topic_id: set -> unset$"},
    ),
    Difference(
        "The response to a repeated batch has no append time",
        "records keep the time of their producer",
        {"Produce": r"idempotent repeated .*log_append_time_ms: 1000 -> -1$"},
    ),
    Difference(
        "Topics keep their records by default, not for 7 days. DescribeConfigs marks and lists defaults in every version",
        "distlog deletes nothing unless you ask for it",
        {
            "CreateTopics config_values": r"value: 604800000 -> -1$",
            "DescribeConfigs": r"(is_default: False -> True|synonyms\[retention.ms\+\]: absent -> present)$",
        },
    ),
    Difference(
        "Topics have other default sizes, and take the settings and values that only Kafka 3.9 takes. A retention of 0 becomes 1",
        "see [below](#settings-of-a-topic)",
        {
            "config_values": r"defaults .*\[(max.message|segment).bytes\].value"
            r"|(downconversion.enable|format.version|difference.max.ms|segment.bytes)=.*: 40 -> 0$"
            r"|retention.(ms|bytes)=0 .*-> \['1'\]$"
        },
    ),
    Difference(
        "`LogAppendTime`, and `min.insync.replicas` above the majority, get `INVALID_CONFIG`",
        "they promise what distlog does not do",
        {"config_values": r"(=LogAppendTime|min.insync.replicas=2) .*: 0 -> 40$"},
    ),
    Difference(
        "ConsumerGroupHeartbeat sets an interval of 1 s, not 5 s, and of 0.1 s while the member awaits a partition",
        "a partition pauses until its new owner's next heartbeat",
        {"ConsumerGroupHeartbeat": r"heartbeat_interval_ms: 5000 -> 1000?$"},
    ),
    Difference(
        "ConsumerGroupHeartbeat to a group that is gone gets `UNKNOWN_MEMBER_ID`",
        "the member joins again. After Kafka's `GROUP_ID_NOT_FOUND` it would stop",
        {"ConsumerGroupHeartbeat": r"unknown group .*: 69 -> 25$"},
    ),
    Difference(
        "ConsumerGroupHeartbeat to a group with members of another protocol gets `INCONSISTENT_GROUP_PROTOCOL`",
        "librdkafka reports Kafka's `GROUP_ID_NOT_FOUND` as a group that does not exist",
        {"ConsumerGroupHeartbeat": r"classic group .*: 69 -> 23$"},
    ),
    Difference(
        "Members of share groups and streams groups get `UNSUPPORTED_VERSION`",
        "distlog [lacks these groups](#what-does-not-work)",
        {
            "ShareGroupHeartbeat StreamsGroupHeartbeat": r"error_code: 69 -> 35$",
            "ApiVersions": r"\.StreamsGroupHeartbeat: 1 -> 0$",
        },
    ),
    Difference(
        "ACLs that deny, or name a host, get `INVALID_REQUEST`",
        "[rules](../operate/security.md#kafkas-acls) only allow, and hold for all hosts",
        {"CreateAcls": r"(deny|one host) .*: 0 -> 42$"},
    ),
    Difference(
        "The end of a transaction takes no offset, and Fetch lists no aborted transactions",
        "logs have no markers; the node removes aborted records itself",
        {"EndTxn": r"ended, .*offset: 4 -> 2$"},
    ),
    Difference(
        "DescribeTransactions lists only the partitions with records, and DescribeProducers has no coordinator epoch",
        "a partition joins a transaction with its first record, and there are no markers",
        {
            "DescribeTransactions": r"partition without records .*: \[0, 1\] -> \[1\]$",
            "DescribeProducers": r"coordinator_epoch: 0 -> -1$",
        },
    ),
    Difference(
        "A transaction's timeout may be one hour, not 15 minutes",
        "that is Flink's default",
        {"InitProducerId": r"timeout 3600000 .*: 50 -> 0$"},
    ),
    Difference(
        "Every write of a transaction must name its own transactional id",
        "Kafka checks only the first, so a client with another id could write into the transaction",
        {"AddPartitionsToTxn TxnOffsetCommit": r"unknown id .*: 0 -> 49$"},
    ),
)

OPEN = (
    Difference(
        "`transaction.version=2` and the error `TRANSACTION_ABORTABLE` are missing",
        "clients use the older protocol of transactions",
        {
            "ApiVersions": r"\.(AddPartitionsToTxn: 5 -> 3|EndTxn: 5 -> 4|TxnOffsetCommit: 6 -> 4)$",
            "TxnOffsetCommit": r"before the transaction .*: 120 -> 48$",
        },
    ),
)


def table(differences: Sequence[Difference], heading: str) -> str:
    rows = "".join(f"| {each.what} | {each.comment} |\n" for each in differences)
    return f"| difference | {heading} |\n|---|---|\n{rows}"

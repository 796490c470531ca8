"""The differences between distlog's answers and Kafka's.

docs/change/kafka-parity.md shows both tables.

A pattern is a regular expression for the lines of `conversation.differences`.
A pattern that names its scenarios must match in each of them, so a fix must remove the pattern.
"""

from collections.abc import Sequence
from typing import NamedTuple

ANY = "*"


class Difference(NamedTuple):
    what: str
    comment: str
    # The pattern for some scenarios, whose names are separated by spaces.
    # Under ANY, a pattern need not match in each scenario.
    patterns: dict[str, str]

    def patterns_of(self, scenario: str) -> list[str]:
        return [each for names, each in self.patterns.items() if scenario in names.split()]


INTENDED = (
    Difference(
        "Some errors have a message where Kafka's have none, or the reverse. Without an error, "
        "the message is null",
        "clients decide by the code, and have their own message for each",
        {
            ANY: r"\(error \d+\).error_message: ((None|empty) -> set|set -> None)$"
            r"|[^)].error_message: empty -> None$",
            "FindCoordinator": r"\| .error_message: set -> None$",
        },
    ),
    Difference(
        "Beside an error, some ids, epochs, offsets, names and authorized operations have other "
        "placeholders",
        "clients do not read them after that error, [except librdkafka](#answers-for-librdkafka)",
        {
            "DeleteTopics": r"\(error 42\).topic_id: zero -> set$",
            "DescribeQuorum": r"\(error 3\).leader_(id|epoch): 0 -> -1$",
            "DescribeTopicPartitions": (
                r"\(error (3|17)\).topic_authorized_operations: 3576 -> -2147483648$"
            ),
            "DescribeTransactions": r"\(error 105\).producer_(id: set|epoch: 0) -> -1$",
            "JoinGroup": r"\(error \d+\).protocol_name: None -> empty$",
            "TxnOffsetCommit": r"\(error 88\).committed_offset: -1 -> -1000$",
        },
    ),
    Difference(
        "A Fetch that is out of range gets the start and the end of the partition",
        "Kafka sends -1; the real range helps to find the cause",
        {ANY: r"\(error 1\).(high_watermark|log_start_offset): -1 -> \d+$"},
    ),
    Difference(
        "A refused batch gets its partition's start offset with different errors than in Kafka",
        "producers read it only after `UNKNOWN_PRODUCER_ID` and `OUT_OF_ORDER_SEQUENCE_NUMBER`",
        {
            ANY: r"\(error (32|87)\).log_start_offset: 0 -> -1$"
            r"|\(error (4[789]|120)\).log_start_offset: -1 -> 0$"
        },
    ),
    Difference(
        "Nodes announce some old request versions that Kafka 4 has dropped",
        "old clients keep working",
        {"ApiVersions": r"oldest versions .*: (\d -> 0|2 -> 1)$"},
    ),
    Difference(
        "ApiVersions omits features such as `metadata.version`",
        "they steer the upgrades of Kafka's brokers; distlog has its own "
        "[levels](formats.md#levels)",
        {"ApiVersions": r"_features\[(?!transaction|share)[a-z.]+\]: present -> absent$"},
    ),
    Difference(
        "`min.insync.replicas` is a built-in default, and `advertised.listeners` is read-only in "
        "every version",
        "no request can change the settings of a node",
        {
            "config_values": r"\[min.insync.replicas\].config_source: 3 -> 5$",
            "DescribeConfigs": r"v0 .*\[advertised.listeners\].read_only: False -> True$",
        },
    ),
    Difference(
        "A SCRAM salt of more than 256 bytes gets `UNACCEPTABLE_CREDENTIAL`",
        "every node keeps all users in memory; clients send about 32 bytes",
        {"AlterUserScramCredentials": r"salt257.*: 0 -> 93$"},
    ),
    Difference(
        "Produce 0 to 2 gets `UNSUPPORTED_FOR_MESSAGE_FORMAT`",
        "only clients older than Kafka 0.11 send it; Kafka 4 refuses it too",
        {"Produce": r" v[012] usual .*error_code: 0 -> 43$"},
    ),
    Difference(
        "An invalid topic name is an immediate error, mostly `INVALID_TOPIC_EXCEPTION`",
        "Kafka treats it as a missing topic, but no retry can help",
        {
            "Produce ListOffsets OffsetForLeaderEpoch DeleteRecords "
            "CreatePartitions DeleteTopics": r"\$a b.*: 3 -> 17$",
            "AlterPartitionReassignments ElectLeaders": r"\$a b.*: 3 -> 17$",
            "OffsetFetch": r"\$a b.*: 0 -> 3$",
        },
    ),
    Difference(
        "Metadata returns a topic that it has just created",
        "Kafka makes the client ask again",
        {"Metadata": r"created on first use .*: (3 -> 0|absent -> present)$"},
    ),
    Difference(
        "Kafka's internal topics do not exist, and Metadata does not create them",
        "groups and transactions are part of the replicated state; an empty topic would mislead",
        {"Metadata": r"internal .*: (0 -> 3|present -> absent)$"},
    ),
    Difference(
        "The leader epoch is Raft's term, with shards plus "
        "[an offset](../decisions/shards.md#one-table-names-the-owners-and-the-leader-epochs). "
        "Every epoch ends at the end of the partition, and "
        "ListOffsets names none",
        "logs hold only committed records, so consumers have no truncation to detect",
        {
            "append_time": r"search .*leader_epoch: 0 -> -1$",
            "Metadata DescribeTopicPartitions OffsetForLeaderEpoch": r"leader_epoch: 0 -> 1$",
            "OffsetForLeaderEpoch": r"later epoch .*(leader_epoch: -1 -> 1|end_offset: -1 -> 2)$",
            "ListOffsets sequences": r"ListOffsets.*leader_epoch: 0 -> -1$",
            ANY: r"partition_leader_epoch: 0 -> 1$",
        },
    ),
    Difference(
        "A Fetch opens no session if it names no topic that the client may read",
        "such a session would only take memory; the client names its partitions again",
        {"Fetch": r"session without topics .*session_id: set -> unset$"},
    ),
    Difference(
        "In a fetch session, the id of a deleted topic gets `UNKNOWN_TOPIC_ID`",
        "Kafka remembers the name, and sends other errors; each makes clients refresh their "
        "metadata",
        {"Fetch": r"v1[3-8] topic of a session .*error_code: (3|103) -> 100$"},
    ),
    Difference(
        "After DeleteRecords, a Fetch can end before the newest batches",
        "a trim seals the segment, and a Fetch ends with the sealed ones; clients fetch again "
        "immediately",
        {"sequences": r"v4 step 37 Fetch .*batches\[4\]: present -> absent$"},
    ),
    Difference(
        "A Fetch by topic id lists each topic once",
        "Kafka lists it again for its partitions with errors; clients read both forms",
        {
            "Fetch": (
                r"v1[3-8] odd partitions \| responses\[\$t\+?\].*: "
                r"(present -> absent|absent -> present)$"
            )
        },
    ),
    Difference(
        "CreateTopics with `validate_only` returns no topic id",
        "Kafka makes one up, which no topic will have",
        {"CreateTopics": r"validate only .*topic_id: set -> zero$"},
    ),
    Difference(
        "With `CreateTime`, the response to a duplicate batch has no append time",
        "records keep the time of their producer",
        {"Produce": r"idempotent repeated .*log_append_time_ms: 1000 -> -1$"},
    ),
    Difference(
        "Topics keep their records by default, not for 7 days. DescribeConfigs marks and lists "
        "defaults in every version",
        "distlog deletes nothing unless you ask for it",
        {
            "CreateTopics config_values": r"value: 604800000 -> -1$",
            "DescribeConfigs": (
                r"(is_default: False -> True|synonyms\[retention.ms\+\]: absent -> present)$"
            ),
        },
    ),
    Difference(
        "Topics have other default sizes, and take the settings and values that only Kafka 3.9 "
        "takes",
        "see [the settings](../reference/topics.md#settings-of-a-topic)",
        {
            "config_values": r"defaults .*\[(max.message|segment).bytes\].value"
            r"|(downconversion.enable|format.version|difference.max.ms|segment.bytes)=.*: 40 -> 0$"
        },
    ),
    Difference(
        "`min.insync.replicas` above the majority gets `INVALID_CONFIG`",
        "distlog acknowledges at a majority, so it could not keep that promise",
        {"config_values": r"min.insync.replicas=2 .*: 0 -> 40$"},
    ),
    Difference(
        "ConsumerGroupHeartbeat sets an interval of 1 s by default, not 5 s, "
        "and of 0.1 s while the member awaits a partition",
        "a partition pauses until its new owner's next heartbeat",
        {
            "ConsumerGroupHeartbeat": r"heartbeat_interval_ms: 5000 -> 1000?$",
            "share_configs consumer_configs": r"consumer.heartbeat.*value: 5000 -> 1000$",
        },
    ),
    Difference(
        "ConsumerGroupHeartbeat to a group that is gone gets `UNKNOWN_MEMBER_ID`",
        "the member rejoins. After Kafka's `GROUP_ID_NOT_FOUND` it would stop",
        {"ConsumerGroupHeartbeat": r"unknown group .*: 69 -> 25$"},
    ),
    Difference(
        "ConsumerGroupHeartbeat to a group with members of another protocol gets "
        "`INCONSISTENT_GROUP_PROTOCOL`",
        "librdkafka reports Kafka's `GROUP_ID_NOT_FOUND` as a group that does not exist",
        {"ConsumerGroupHeartbeat": r"classic group .*: 69 -> 23$"},
    ),
    Difference(
        "Members of streams groups get `UNSUPPORTED_VERSION`",
        "distlog [does not have them](../reference/kafka.md#what-does-not-work)",
        {
            "StreamsGroupHeartbeat": r"error_code: 69 -> 35$",
            "ApiVersions": r"\.StreamsGroupHeartbeat: 1 -> 0$",
        },
    ),
    Difference(
        "A request about the wrong kind of group, share or consumer, gets "
        "`INCONSISTENT_GROUP_PROTOCOL`",
        "clients report Kafka's `GROUP_ID_NOT_FOUND` as a group that does not exist",
        {
            "ShareGroupHeartbeat AlterShareGroupOffsets": (
                r"(classic group|commit|consumer) .*: 69 -> 23$"
            )
        },
    ),
    Difference(
        "ShareGroupHeartbeat assigns all partitions to every member, and sets an interval of 1 s "
        "while a topic is missing. A group that is gone gets `UNKNOWN_MEMBER_ID`",
        "one node leads all partitions; members get new topics soon, and rejoin",
        {
            "ShareGroupHeartbeat": (
                r"second joins .*assignment: |missing topic .*5000 -> 1000$"
                r"|unknown group .*69 -> 25$"
            )
        },
    ),
    Difference(
        "ShareFetch returns only the acquired records, in new batches. An unknown topic id is "
        "the error of its partitions",
        "Kafka sends whole batches, and fails the whole request",
        {"ShareFetch": r"release one .*batches\[0\]|missing topic .*(-1 -> 0|absent -> present)$"},
    ),
    Difference(
        "Every acknowledgement without a lock gets `INVALID_RECORD_STATE`, also that of a "
        "finished record",
        "the record may have had another outcome than the member reports",
        {
            "ShareFetch ShareAcknowledge": (
                r"(accept again|never delivered) .*(-> 121|message: None -> .*)$"
            )
        },
    ),
    Difference(
        "A share group has its start offsets as soon as a member has joined, and they are always "
        "current. None can be set beyond the end",
        "Kafka stores them later; a later start would skip records",
        {
            "DescribeShareGroupOffsets": (
                r"(start_offset: 0 -> 2|\[1\].(start_offset|lag): -1 -> 0)$"
            ),
            "AlterShareGroupOffsets": r"beyond the end .*: 0 -> 1$",
        },
    ),
    Difference(
        "A new share group reads only committed records, and copies records to its dead letters",
        "it would run aborted jobs, and could not send its dead letters back",
        {"share_configs": r"configs\[(share\.isolation\.level|errors\.deadletterqueue\.copy)"},
    ),
    Difference(
        "Groups have fewer settings, with wider ranges. The first setting of a share group creates "
        "it, and a dead-letter topic that exists must take dead letters",
        "see [their settings](../use/kafka.md#share-groups)",
        {
            "share_configs": r"configs\[(consumer\.assign|streams\.|distlog\.|share\.assign)"
            r"|groups\[\$s\]: absent"
            r"|name=\$t .*: 0 -> 40$|duration.ms=1000 .*: 40 -> 0$"
        },
    ),
    Difference(
        "An ACL that names a host gets `INVALID_REQUEST`, as do all others in its request",
        "[ACL rules](../operate/permissions.md#kafkas-acls) apply to all hosts",
        {"CreateAcls": r"one host .*: 0 -> 42$"},
    ),
    Difference(
        "The end of a transaction takes no offset, and Fetch lists no aborted transactions",
        "logs have no markers; the node removes aborted records itself",
        {"EndTxn": r"ended, .*offset: 4 -> 2$"},
    ),
    Difference(
        "DescribeProducers has no coordinator epoch",
        "there are no markers",
        {"DescribeProducers": r"coordinator_epoch: 0 -> -1$"},
    ),
    Difference(
        "With `transaction.version=2`, the commit of a transaction that has timed out gets "
        "`TRANSACTION_ABORTABLE`",
        "the producer can abort and continue; Kafka's `INVALID_TXN_STATE` is fatal to Java's",
        {"EndTxn transaction_timeout": r"(v5 opposite of False|late commit) .*: 48 -> 120$"},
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
    Difference(
        "A quota cannot name the user or the client id `*`",
        "that name stands for the default",
        {"AlterClientQuotas": r"star .*: 0 -> 42$"},
    ),
)

OPEN = (
    Difference(
        "There are no quotas for addresses, and no `controller_mutation_rate`",
        "AlterClientQuotas refuses them",
        {"AlterClientQuotas": r"(address|mutations) \| .*: 0 -> 42$"},
    ),
    Difference(
        "DescribeLogDirs has no `total_bytes`",
        "tools show the free space of a disk, but not its size",
        {"DescribeLogDirs": r"total_bytes: set -> -1$"},
    ),
    Difference(
        "AddPartitionsToTxn ends at version 3, and TxnOffsetCommit at version 5",
        "only brokers use the later AddPartitionsToTxn, and clients name the topics of their "
        "offsets instead of their ids",
        {"ApiVersions": r"\.(AddPartitionsToTxn: 5 -> 3|TxnOffsetCommit: 6 -> 5)$"},
    ),
)


def table(differences: Sequence[Difference], heading: str) -> str:
    rows = "".join(f"| {each.what} | {each.comment} |\n" for each in differences)
    return f"| difference | {heading} |\n|---|---|\n{rows}"

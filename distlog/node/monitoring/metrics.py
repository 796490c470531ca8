"""The table of all metrics: names, kinds, labels and descriptions.

docs/operate/metrics.md is generated from it.

Units are seconds, bytes and counts.  A metric has no sample if its part of the node does not exist.
For example, only the leader knows the lag of followers.
"""

from collections.abc import Iterator
from dataclasses import dataclass

COUNTER = "counter"
GAUGE = "gauge"
HISTOGRAM = "histogram"
CLIENT = ("subject", "client_id")


@dataclass(frozen=True, slots=True)
class Metric:
    """A metric with all its labels."""

    name: str
    kind: str
    help: str
    labels: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class MetricGroup:
    """A group of related metrics."""

    title: str
    metrics: tuple[Metric, ...]


def _counter(name: str, help: str, *labels: str) -> Metric:
    return Metric(f"distlog_{name}_total", COUNTER, help, labels)


def _gauge(name: str, help: str, *labels: str) -> Metric:
    return Metric(f"distlog_{name}", GAUGE, help, labels)


def _histogram(name: str, help: str, *labels: str) -> Metric:
    return Metric(f"distlog_{name}", HISTOGRAM, help, labels)


CHAPTERS = (
    MetricGroup(
        "The node",
        (
            _gauge("build_info", "Always 1; the label is the version of distlog.", "version"),
            _gauge(
                "node_info",
                "Always 1; the labels identify the node. cluster_id is empty until the node "
                "belongs to a cluster.",
                "node_id",
                "cluster_id",
            ),
            _gauge(
                "start_time_seconds", "When the process started, in seconds since the Unix epoch."
            ),
            _gauge("ready", "Whether the node serves clients, like /readyz."),
            _gauge(
                "state",
                "1 for the present state of the node, 0 for the others. /readyz shows the same "
                "names.",
                "state",
            ),
            _gauge(
                "recovery_target_index",
                "The Raft index that the node must apply after a start before it is ready; 0 if "
                "it does not know it yet.",
            ),
            _counter(
                "log_messages",
                "Logged lines, by package of distlog. Every warning and every error says what to "
                "do. They are counted even if --log-level hides them.",
                "package",
                "level",
            ),
        ),
    ),
    MetricGroup(
        "Security",
        (
            _gauge(
                "certificate_expiry_timestamp_seconds",
                "When the certificate of the node expires, in seconds since the Unix epoch. "
                "Absent without TLS.",
            ),
            _gauge(
                "certificate_authority_expiry_timestamp_seconds",
                "When the first trusted CA expires, in seconds since the Unix epoch. "
                "Absent without TLS.",
            ),
            _gauge(
                "certificate_warning_timestamp_seconds",
                "From when on one of these two expires soon: in the last quarter of its life, and "
                "at most 14 days ahead.",
            ),
            _counter(
                "certificate_renewals",
                "Changes of the certificate files, by whether the node accepted or refused the "
                "new ones.",
                "outcome",
            ),
            _counter(
                "tls_handshakes",
                "TLS handshakes with other nodes (peer), for monitoring (http) and with Kafka "
                "clients (kafka). gRPC reports none.",
                "port",
            ),
            _counter(
                "tls_handshake_failures", "Failed TLS handshakes, by reason.", "port", "reason"
            ),
            _counter(
                "authorization_decisions",
                "Requests that the ACL rules allowed or denied. Without rules, only "
                "administrative requests and streams are checked.",
                "action",
                "outcome",
            ),
            _gauge(
                "names_withheld",
                "1 if this page omits the metrics with the labels topic, group or subject, because "
                "the scraper may not describe the cluster.",
            ),
            _counter(
                "logins",
                "Authentications with a password or a token: accepted; refused, because it was "
                "wrong; unanswered, because the node could not check it.",
                "outcome",
            ),
            _gauge(
                "oidc_keys",
                "The keys of the OIDC issuer that the node has. Absent without an issuer.",
            ),
            _counter(
                "oidc_key_fetches",
                "Attempts to get the issuer's keys: fetched, or failed. Absent without an issuer.",
                "outcome",
            ),
            _counter(
                "audit_lines",
                "Lines of the audit log: written; left out, because there were too many per "
                "second; lost, because the disk failed.",
                "outcome",
            ),
        ),
    ),
    MetricGroup(
        "Traces",
        (
            _counter(
                "spans",
                "Finished spans: exported; dropped, because the queue was full; failed, because "
                "the exporter could not send them. The metrics of spans are absent without "
                "tracing.",
                "outcome",
            ),
            _gauge("spans_waiting", "Spans that wait for the exporter, or are being sent."),
            _gauge("spans_waiting_max", "The limit of spans_waiting."),
        ),
    ),
    MetricGroup(
        "gRPC calls",
        (
            _counter(
                "calls",
                "Finished calls, by gRPC code. A stream counts once, when it ends. INTERNAL and "
                "DATA_LOSS start at 0, so that the first one is visible as an increase; other "
                "codes appear when they occur.",
                "method",
                "code",
            ),
            _histogram(
                "call_duration_seconds", "Duration of calls with a single answer.", "method"
            ),
            _counter(
                "stream_requests",
                "Answered requests on streams that produce, by the code in the answer. In "
                "ProduceBatch, a request is a batch. A request that ends its stream counts in "
                "calls_total instead.",
                "method",
                "code",
            ),
            _histogram(
                "stream_request_duration_seconds",
                "Time from reading such a request until its answer is ready.",
                "method",
            ),
            _counter(
                "refusals",
                "Refused requests, by the reason of the error, including those on batch streams, "
                "which continue.",
                "reason",
            ),
            _gauge("calls_running", "Open calls, including streams."),
            _gauge("calls_max", "The limit of calls_running."),
            _counter(
                "relayed_calls",
                "Calls that this node has relayed to another member (entry), or has received from "
                "one (target).",
                "role",
            ),
            _gauge("relayed_calls_open", "Relayed calls that have not ended.", "role"),
            _gauge("relayed_bytes", "Bytes of relayed messages that wait to be sent or read."),
            _gauge("relayed_max_bytes", "The limit of relayed_bytes."),
            _counter("relayed_calls_cut", "Relayed calls that this node has ended at that limit."),
            _gauge("tails_open", "Streams that follow a topic."),
            _gauge("tails_max", "The limit of tails_open."),
            _gauge(
                "unread_bytes",
                "Bytes that the node has read for consumers, and that they have not received.",
            ),
            _gauge(
                "unread_max_bytes",
                "The limit of unread_bytes. At the limit, tails wait, and after a while they end "
                "with OVERLOADED.",
            ),
            _gauge(
                "writes_bytes",
                "Bytes of unanswered writes, including those of Kafka clients.",
            ),
            _gauge(
                "writes_max_bytes",
                "The limit of writes_bytes. At the limit, the node stops reading from clients "
                "that write, so they wait.",
            ),
            _gauge("tails_waiting", "Reads that wait at the end of a topic for new records."),
        ),
    ),
    MetricGroup(
        "Kafka requests",
        (
            _counter(
                "kafka_requests",
                "Answered requests, by API and by Kafka's name for the first error in the "
                "answer; NONE if there is none.",
                "api",
                "error",
            ),
            _histogram(
                "kafka_request_duration_seconds",
                "Time from reading a request to sending its answer. A Fetch waits for new records.",
                "api",
            ),
            _counter("kafka_bytes", "Bytes of requests and of answers.", "direction"),
            _counter("kafka_redirects", "Answers to Fetch that sent a consumer to a follower."),
            _gauge("kafka_connections", "Open connections."),
            _gauge("kafka_connections_max", "The limit of kafka_connections."),
            _counter(
                "kafka_disconnections",
                "Connections that the node has closed: too_many, malformed, late (an incomplete "
                "request or authentication), unread (answers), login (invalid credentials, or the "
                "node cannot check them now), logged_out (the user was removed), no_room (to keep "
                "the order after a refused batch) or no_state (the node cannot list the brokers or "
                "topics).",
                "reason",
            ),
            _gauge("kafka_unread_bytes", "Bytes of answers that are unfinished or unread."),
            _gauge(
                "kafka_unread_max_bytes",
                "The limit of kafka_unread_bytes. Beyond it, answers to Fetch are small.",
            ),
            _gauge(
                "kafka_fetch_sessions",
                "Fetch sessions: those that clients have opened, and one for each connection "
                "that fetches without.",
            ),
            _gauge("kafka_fetch_sessions_bytes", "The estimated memory of the fetch sessions."),
            _gauge("kafka_fetch_sessions_max_bytes", "The limit of kafka_fetch_sessions_bytes."),
            _counter(
                "kafka_fetch_sessions_dropped",
                "Fetch sessions that were evicted or not kept at the limit. Their consumers "
                "continue, and cost more CPU time.",
            ),
        ),
    ),
    MetricGroup(
        "Records",
        (
            _counter(
                "appended_records",
                "Records written to the logs of this node, including records that are written "
                "again after a start.",
            ),
            _counter("appended_bytes", "Stored bytes of these records."),
            _counter("appended_batches", "Batches of these."),
            _counter("reads", "Reads from the logs for clients."),
            _counter("read_records", "Records in the batches read for clients."),
            _counter("read_bytes", "Bytes of these batches."),
            _gauge("topics", "Number of topics."),
            _gauge(
                "topic_start_offset",
                "First available offset, added up over all partitions. The 100 oldest topics "
                "have a label each.",
                "topic",
            ),
            _gauge(
                "topic_high_watermark",
                "The offset after the last readable one on this node, added up over all "
                "partitions.",
                "topic",
            ),
            _gauge(
                "topic_size_bytes",
                'Stored bytes of the topic on this node; topic="*": all topics except the 100 '
                "oldest, together.",
                "topic",
            ),
            _gauge(
                "topic_records",
                'Available records; topic="*": all topics except the 100 oldest, together.',
                "topic",
            ),
            _gauge(
                "producers",
                "Producers that the cluster remembers. At the limit, it forgets the oldest.",
            ),
            _gauge("producers_max", "The limit of producers."),
            _gauge(
                "kafka_producer_windows",
                "Pairs of a Kafka producer and a log that it has written to. At the limit, a new "
                "one replaces the oldest, or is refused if that was used within ten minutes.",
            ),
            _gauge("kafka_producer_windows_max", "The limit of kafka_producer_windows."),
            _gauge(
                "limit_fill_ratio",
                "Used share of the limit of `partitions`, `groups` or `open_transactions`, or of "
                "`producers`, `kafka_producer_windows` or `transactional_ids` that were used "
                "within ten minutes. Only the leader reports it.",
                "limit",
            ),
        ),
    ),
    MetricGroup(
        "Consumer groups",
        (
            _gauge(
                "groups",
                "Consumer groups, by their Kafka state. Only the leader reports it.",
                "state",
            ),
            _gauge("group_members", "Members of all groups. Only the leader reports it."),
            _gauge(
                "group_lag_records",
                "Available records after the committed offsets of a group. Only the leader "
                "reports it, for 100 groups: first the 25 greatest lags of groups that were "
                "active within a day, then groups with members, then the most recently active.",
                "group",
            ),
            _gauge("group_mirrored_lag_records", "The part of that lag in mirror topics.", "group"),
            _gauge(
                "group_stalled_seconds",
                "How long a record has waited in a partition where the group's offset has not "
                "changed. The leader of shard 0 reports it for 100 stalled groups.",
                "group",
            ),
            _gauge(
                "group_lost_records",
                "Offsets that were deleted before the group committed them. The leader of shard 0 "
                "reports them until a day after the group has skipped them: for the 100 newest "
                "losses, and as `*` for all others.",
                "group",
            ),
            _gauge(
                "group_loss_age_seconds",
                "Time since the group has skipped these offsets; 0 until it has.",
                "group",
            ),
            _counter("group_commits", "Offset commits that this node has proposed as the leader."),
            _counter(
                "group_rebalances",
                "Assignments of partitions to the members of a group while this node was the "
                "leader.",
            ),
            _counter(
                "group_deletions",
                "Groups without members that the cluster deleted automatically: `expired` or "
                "`evicted` with their offsets, or `unused` without any.",
                "cause",
            ),
        ),
    ),
    MetricGroup(
        "Queues",
        (
            _gauge("queues", "Queues and share groups. Only the leader reports it."),
            _gauge(
                "queue_jobs",
                "Jobs that are `waiting`, `locked`, `delayed` or `dead`. Only the leader reports "
                "it, for 100 queues. It chooses them like consumer groups, by their oldest jobs "
                "and then their dead letters. A queue without workers counts as idle since its "
                "oldest job became due.",
                "group",
                "state",
            ),
            _gauge(
                "queue_blocked_jobs",
                "Waiting jobs that are behind an earlier job of their key, for the same queues. "
                "More workers do not help these jobs.",
                "group",
            ),
            _gauge(
                "queue_oldest_age_seconds",
                "How long the oldest waiting or locked job has been due, for the same queues.",
                "group",
            ),
            _gauge("queue_paused", "1 for each of the same queues that is paused.", "group"),
            _gauge(
                "queue_has_retention",
                "1 for each of the same queues that reads a topic with a retention.",
                "group",
            ),
            _gauge("queue_workers", "Workers of the same queues.", "group"),
            _gauge(
                "queue_table_fill_ratio",
                "Used share of the limit of retries, of delayed jobs, or of an ordered queue's "
                "look-ahead: the greatest of all queues. Only the leader reports it.",
            ),
            _gauge(
                "queues_failing_dead_letters",
                "Queues whose last dead letter could not be written; 0 on followers.",
            ),
            _counter(
                "queue_events",
                "Jobs that this node has seen as the leader: `delivered`, `accepted`, `retried`, "
                "`lock_lost`, `dead_letter`, `dead_letter_failed`, `discarded` on request, "
                "`cancelled`, or `lost` to retention or compaction.",
                "event",
            ),
        ),
    ),
    MetricGroup(
        "Quotas",
        (
            _gauge(
                "quotas",
                "Quotas of the cluster. Nodes meter their clients only while there is one.",
            ),
            _counter(
                "client_written_bytes",
                "Bytes that a client has written. The metrics of clients are for 100 of them: "
                "first throttled ones, then active ones, then those that have used the most time.",
                *CLIENT,
            ),
            _counter("client_read_bytes", "Bytes that it has read at this node.", *CLIENT),
            _counter(
                "client_request_seconds",
                "Its time at this node, as request_percentage counts it.",
                *CLIENT,
            ),
            _counter(
                "client_throttled_seconds",
                "The time in which a quota has held back a request of it.",
                *CLIENT,
            ),
            _gauge(
                "client_quota",
                "Its producer_byte_rate, consumer_byte_rate and request_percentage. Other "
                "clients may share them.",
                *CLIENT,
                "quota",
            ),
        ),
    ),
    MetricGroup(
        "Transactions of Kafka producers",
        (
            _gauge("transactions_open", "Open transactions. They hold readers back."),
            _gauge("transactions_open_max", "The limit of transactions_open."),
            _gauge(
                "transaction_oldest_age_seconds",
                "How long the oldest open transaction has been open; 0 if there is none.",
            ),
            _counter(
                "transactions_ended",
                "Ended transactions: `committed`, `aborted` by a producer, or `forced` to abort "
                "by their timeout or an operator.",
                "outcome",
            ),
            _counter(
                "transaction_timeouts",
                "Transactions that this node has aborted after their timeout, as the leader.",
            ),
            _gauge(
                "transactional_ids",
                "Known transactional ids. At the limit, a new one evicts the longest unused one.",
            ),
            _gauge("transactional_ids_max", "The limit of transactional_ids."),
            _gauge("aborted_ranges", "Ranges of aborted records that this node keeps in memory."),
        ),
    ),
    MetricGroup(
        "Writes in progress",
        (
            _gauge("proposals_waiting", "Commands that wait for the next entry, on the leader."),
            _gauge(
                "proposals_bytes",
                "Bytes of commands that wait, or are in an entry that is not applied yet.",
            ),
            _gauge(
                "proposals_max_bytes",
                "The limit of proposals_bytes. Beyond it, writes are refused with OVERLOADED.",
            ),
            _histogram("entry_commands", "Commands per entry that this node has proposed."),
            _histogram("entry_size_bytes", "Size of each entry that this node has proposed."),
            _histogram(
                "commit_duration_seconds",
                "Time from the creation of an entry to its application, when a majority has "
                "stored it.",
            ),
            _gauge("inbox_messages", "Messages from other nodes that wait for the next step."),
            _gauge("inbox_bytes", "Bytes of these messages."),
            _gauge(
                "inbox_max_bytes",
                "The limit of inbox_bytes. The node disconnects a peer that exceeds it.",
            ),
        ),
    ),
    MetricGroup(
        "Consensus",
        (
            _gauge("raft_term", "The present term of the node."),
            _gauge("raft_is_leader", "Whether this node is the leader and accepts writes."),
            _gauge(
                "raft_has_leader",
                "Whether this node is the leader, or receives heartbeats from one.",
            ),
            _gauge("raft_is_voter", "Whether this node is a voter."),
            _gauge(
                "raft_commit_index",
                "The last committed entry that this node knows.",
            ),
            _gauge("raft_applied_index", "The last entry that this node has applied."),
            _gauge("raft_last_index", "The last entry in the journal."),
            _gauge(
                "raft_checkpoint_index",
                "The last entry in the checkpoint. A restart reads the journal from there.",
            ),
            _counter(
                "raft_elections", "Elections that this node has started since it opened its state."
            ),
            _counter(
                "raft_leader_changes",
                "Changes of the leader or of its term that this node has seen since it opened "
                "its state.",
            ),
            _gauge(
                "raft_follower_lag_entries",
                "Entries that a follower has not acknowledged yet. Only the leader reports it.",
                "follower",
            ),
            _gauge("members", "Members of the cluster, by whether they are voters.", "kind"),
            _gauge("member_connected", "Whether this node is connected to the member.", "member"),
            _counter("member_disconnections", "Lost connections to the member.", "member"),
            _gauge(
                "cluster_level",
                "The cluster format level: the formats that the members write. It rises "
                "automatically once all members of all shards are upgraded.",
            ),
            _gauge(
                "member_level_max",
                "The highest cluster format level that the version of a member supports, while "
                "this node is connected to it.",
                "member",
            ),
            _gauge(
                "membership_changes_planned",
                "Changes of the members that the leader plans; 0 on other nodes.",
            ),
        ),
    ),
    MetricGroup(
        "Journal and disk",
        (
            _histogram(
                "journal_sync_duration_seconds",
                "Duration of the journal's fsyncs. Every acknowledgement waits for one.",
            ),
            _histogram(
                "journal_write_size_bytes",
                "Size of each write to the journal, which ends with one fsync.",
            ),
            _gauge("journal_size_bytes", "Size of the journal on disk."),
            _gauge("journal_max_size_bytes", "The limit of journal_size_bytes."),
            _gauge(
                "journal_unsynced_bytes",
                "Written bytes that are not synced, which a power cut can lose with --durability "
                "os.",
            ),
            _gauge(
                "sync_wait_seconds",
                "How long the running sync has waited, for the disk `journal` or `data`.",
                "disk",
            ),
            _gauge(
                "disk_free_bytes",
                "Bytes that the node can still write to the file system of its data directory.",
            ),
            _gauge(
                "storage_full",
                "Whether the node refuses writes because it is out of disk space or file "
                "descriptors.",
            ),
            _gauge(
                "reserve_bytes",
                "Unused part of the disk space in reserve, which completes accepted writes.",
            ),
            _gauge("reserve_max_bytes", "Full size of each reserve, with its allowance."),
            _gauge(
                "journal_disk_free_bytes",
                "With --journal-dir: bytes that the node can still write to that file system.",
            ),
            _gauge(
                "journal_reserve_bytes", "With --journal-dir: unused part of the reserve there."
            ),
        ),
    ),
    MetricGroup(
        "Damage and copies",
        (
            _counter(
                "corruption_found",
                "Damaged segments that the periodic check or a read has found.",
            ),
            _counter(
                "corruption_repaired",
                "Damaged segments that were replaced by a copy from another node.",
            ),
            _counter("corruption_repairs_failed", "Failed attempts to replace a damaged segment."),
            _gauge("damaged_segments", "Segments that are damaged now, and cannot be read."),
            _counter("scrub_passes", "Complete checks of all segments."),
            _counter("scrub_checked_bytes", "Bytes that these checks have read."),
            _gauge(
                "copy_size_bytes",
                "Size of the state that this node copies from another one; 0 if it copies none.",
            ),
            _gauge("copy_done_bytes", "Bytes of it that have arrived."),
            _counter(
                "copies",
                "Copies of the state of another node: started, finished, failed attempts, stalls.",
                "event",
            ),
            _counter("copy_sent_bytes", "Bytes sent to nodes that copy from this one."),
        ),
    ),
    MetricGroup(
        "Compaction",
        (
            _gauge(
                "compaction_backlog_bytes",
                "Bytes that wait for compaction in the partitions that are due; 0 on followers.",
            ),
            _gauge(
                "compaction_backlog_age_seconds",
                "The longest time for which a partition has been due without the cleaner "
                "catching up; 0 on followers.",
            ),
            _counter("compaction_passes", "Passes of this node: finished, and failed.", "result"),
            _counter("compaction_read_records", "Records that finished passes have examined."),
            _counter("compaction_kept_records", "Records that they have kept."),
            _counter("compaction_written_bytes", "Bytes that they have written."),
        ),
    ),
    MetricGroup(
        "Key indexes",
        (
            _gauge("key_index_bytes", "Memory of the key indexes; see `--key-index-size-max`."),
            _gauge(
                "key_index_lag_records",
                "Records that wait for their key index. Calls by key wait for them.",
            ),
        ),
    ),
    MetricGroup(
        "Backups",
        (
            _gauge("backups_running", "Backups that read from this node now."),
            _gauge(
                "backup_timestamp_seconds",
                "The point in time of the newest backup that was completed from this node since it "
                "started, as Unix time; 0 if there is none.",
            ),
        ),
    ),
    MetricGroup(
        "Mirror topics",
        (
            _gauge(
                "mirror_synced_timestamp_seconds",
                "When a mirror topic was last caught up, or else created, as Unix time. It "
                "advances every ten minutes, and ends with the promotion. For one topic, it also "
                "stands still while the command fails to copy groups, schemas or a new topic. Only "
                'the leader of shard 0 reports it; topic="*": the earliest time of all mirror '
                "topics except the 100 oldest.",
                "topic",
            ),
        ),
    ),
    MetricGroup(
        "Tiered storage",
        (
            _gauge(
                "archive_segments", "Segments in the object store. A shard has at most 100,000."
            ),
            _gauge("archive_bytes", "Bytes of records in these segments."),
            _gauge(
                "archive_missing_segments",
                "Archived segments whose objects are missing, or have the wrong size; "
                "0 on followers.",
            ),
            _gauge(
                "archive_cluster_copies",
                "Other clusters that have used the same id and object store; 0 on followers.",
            ),
            _gauge(
                "archive_heartbeat_overdue_seconds",
                "For how long the leader has failed to write its heartbeat to the object store, or "
                "to read the others; 0 on followers.",
            ),
            _gauge(
                "archive_backlog_bytes",
                "Bytes of sealed segments that wait for their upload; 0 on followers.",
            ),
            _gauge(
                "archive_stalled_seconds",
                "The longest time for which a partition has had a segment to upload or to drop "
                "locally, without progress; 0 on followers.",
            ),
            _counter("archive_uploaded_bytes", "Bytes that this node has uploaded and read back."),
            _counter("archive_downloaded_bytes", "Bytes that it has downloaded for readers."),
            _counter("archive_deleted_objects", "Objects that it has deleted."),
            _counter(
                "archive_failures",
                "Uploads, probes, sweeps, inventories and overdue heartbeats that failed.",
            ),
            _counter("archive_read_failures", "Reads of archived records that failed."),
        ),
    ),
    MetricGroup(
        "Other nodes",
        (
            _counter("peer_bytes", "Bytes to and from the other nodes.", "direction"),
            _counter("peer_frames", "Frames to and from the other nodes.", "direction"),
            _counter("peer_events", "Events on connections with other nodes.", "event"),
            _gauge("peer_queue_bytes", "Bytes that wait to be sent to a member.", "member"),
            _gauge("peer_queue_max_bytes", "The limit of peer_queue_bytes."),
            _gauge(
                "discovery_nodes",
                "Nodes that discovery sees, including this one, by status.",
                "status",
            ),
            _gauge(
                "discovery_view_age_seconds",
                "Time since the view of discovery was last confirmed. Absent before the first "
                "view.",
            ),
            _gauge("discovery_conflicts", "Node ids that more than one running node uses."),
        ),
    ),
    MetricGroup(
        "Shards",
        (
            _gauge(
                "shard_accepted",
                "Whether the group of this node is accepted as its shard. The metrics of shards "
                "are absent in a cluster without shards.",
            ),
            _gauge(
                "shard_obeying",
                "Whether this shard reaches shard 0, and applies its metadata. Only the leaders of "
                "data shards report it.",
            ),
            _gauge(
                "shard_silent",
                "Whether a shard has not called shard 0 for 10 s. Only the leader of shard 0 "
                "reports it, and the following ones.",
                "shard",
            ),
            _gauge(
                "shard_orders_behind", "Metadata records that a shard has not applied yet.", "shard"
            ),
            _gauge(
                "shard_rights_behind",
                "Whether a shard is missing a change of the users or the ACL rules.",
                "shard",
            ),
            _gauge(
                "shard_list_full",
                "Whether the metadata log of a shard is full, so that it needs a new copy of "
                "the cluster metadata.",
                "shard",
            ),
            _gauge("move_running", "Whether a move of partitions has begun, and has not ended."),
            _gauge(
                "move_stuck",
                "Whether a move waits for the operator, or has not advanced for a minute.",
            ),
            _gauge("move_remaining_bytes", "Bytes that the running move has yet to copy."),
        ),
    ),
    MetricGroup(
        "The clock",
        (
            _gauge(
                "clock_skew_seconds",
                "How far the wall clock is ahead of the other voters' clocks, or of its own time "
                "before a jump. Negative if it is behind.",
            ),
            _gauge(
                "clock_distrusted",
                "1 while the node distrusts its wall clock. As leader it then stamps by the old "
                "time, and trims nothing by age.",
            ),
        ),
    ),
    MetricGroup(
        "The event loop",
        (
            _counter(
                "loop_stalls",
                "Times that the event loop was blocked for 20 ms or more since the node opened "
                "its state.",
            ),
            _gauge("loop_stall_max_seconds", "The longest of these times."),
            _histogram(
                "step_duration_seconds",
                "Duration of the steps of consensus, which block the event loop.",
            ),
        ),
    ),
    MetricGroup(
        "The process",
        (
            _gauge("process_virtual_memory_bytes", "Virtual memory size in bytes."),
            _gauge("process_resident_memory_bytes", "Resident memory size in bytes."),
            _gauge(
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds.",
            ),
            _counter("process_cpu_seconds", "Total user and system CPU time spent in seconds."),
            _gauge("process_open_fds", "Number of open file descriptors."),
            _gauge("process_max_fds", "Maximum number of open file descriptors."),
        ),
    ),
)

METRICS = {metric.name: metric for chapter in CHAPTERS for metric in chapter.metrics}


def document() -> Iterator[str]:
    """Yield the lines of docs/operate/metrics.md."""
    yield from (
        "# Metrics",
        "",
        "A node serves its metrics in the format of Prometheus at `/metrics` on its",
        "`--http-listen` address. `make metrics` generates this page from",
        "`distlog/node/monitoring/metrics.py`.",
        "",
        "A metric has no sample if its part of the node does not exist. For example, only the",
        "leader knows the lag of followers. Counters start at 0 with the process. Those of",
        "consensus start again when a node replaces its state by a copied one.",
        "",
        "The nodes of data shards add the label `shard` to every metric; those of shard 0 do not.",
        "The metrics of topics, lag and queues cover only the partitions of the node's own shard,",
        "so add them up over the shards.",
    )
    for chapter in CHAPTERS:
        yield from (
            "",
            f"## {chapter.title}",
            "",
            "| metric | kind | labels | |",
            "|---|---|---|---|",
        )
        for metric in chapter.metrics:
            labels = ", ".join(f"`{label}`" for label in metric.labels)
            yield f"| `{metric.name}` | {metric.kind} | {labels} | {metric.help} |"

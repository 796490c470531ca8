"""The limits of the Kafka port, in one table."""

from dataclasses import dataclass

KIB = 1 << 10
MIB = 1 << 20


@dataclass(frozen=True, slots=True)
class KafkaLimits:
    """Sizes in bytes, times in seconds."""

    # The size of a batch as it is sent, possibly compressed: a little more than Kafka's default.
    # A larger batch gets MESSAGE_TOO_LARGE.
    batch_size_max: int = 1 * MIB + KIB
    # The cap on a topic's own `max.message.bytes`, which replaces `batch_size_max`.
    topic_batch_size_max: int = 7 * MIB
    # The size of the records of a batch after decompression.
    batch_unpacked_size_max: int = 64 * MIB
    # The size of a request.  Beyond it, the node closes the connection and logs the reason.
    request_size_max: int = 32 * MIB
    # Produce requests in flight on one connection, and their bytes.
    # At the limit, the node does not read the connection.
    in_flight_count_max: int = 1000
    in_flight_size_max: int = 16 * MIB
    # Open connections.  The node closes further connections.
    connection_count_max: int = 10_000
    # The time from the first byte of a request to its last, and from connecting to the first
    # request.  After this time, the node closes the connection.  The requests that remain when a
    # connection ends have the same time to finish.
    request_timeout_s: float = 60.0
    # Replaces `request_timeout_s` for a large request while other connections wait for memory.
    request_timeout_if_full_s: float = 5.0
    # The node closes a connection whose login takes longer than this, from SaslHandshake on.
    login_timeout_s: float = 30.0
    # The node closes a connection after this time without a request.  Clients reconnect on demand.
    idle_timeout_s: float = 600.0
    # The node closes a connection whose client reads nothing of its responses for this time.
    unread_timeout_s: float = 30.0
    # The size of the records in one response to a Fetch.  The first batch may be larger.
    fetch_size_max: int = 8 * MIB
    # The size of the responses that clients have not read, over all connections.
    # Above this size, a response to Fetch has only 64 KiB, or one batch.
    unread_size_max: int = 64 * MIB
    # Even a small response has a whole batch.  Above this size, consumers that are behind wait.
    backlog_unread_size_max: int = 192 * MIB
    # A Fetch waits at most this long for new records, whatever the client asks for.
    fetch_wait_max_s: float = 30.0
    # The memory of all fetch sessions.  At the limit, a new session evicts idle sessions.  If no
    # session is idle, the new session is not kept.
    fetch_sessions_size_max: int = 64 * MIB
    # A fetch session is idle after this time without a request.
    fetch_session_idle_s: float = 120.0
    # The share sessions of the node, and of one connection.
    # Beyond these limits and the next two, clients get SHARE_SESSION_LIMIT_REACHED.
    share_session_count_max: int = 10_000
    connection_share_session_count_max: int = 100
    # The partitions in all share sessions, and in one session.
    share_partition_count_max: int = 500_000
    share_session_partition_count_max: int = 20_000
    # The size of a request without records.  Beyond it, the node closes the connection.
    plain_request_size_max: int = 1 * MIB
    # The topics, partitions and other array elements of one request, together.
    # Beyond this count, the node closes the connection.
    element_count_max: int = 100_000
    # A write waits at most this long for a majority, whatever the client asks for.
    # It then gets REQUEST_TIMED_OUT.
    write_timeout_s: float = 30.0
    # An administrative request waits at most this long for a leader, whatever the client asks for.
    # It then gets NOT_CONTROLLER.
    leader_wait_max_s: float = 25.0
    # A read waits at most this long for the leader, or for its turn.
    read_timeout_s: float = 10.0
    # A member with group.protocol=consumer may be silent this long.  Its partitions then move.
    group_session_s: float = 45.0
    # The bad records that one Produce response names.  Beyond this count, the response names only
    # the first bad record of each batch.
    bad_record_count_max: int = 10_000

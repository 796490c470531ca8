"""The values of the field `cause` of InvalidRequest and NotAuthorized.

An error has a cause only if code must tell it from the other errors of its class.  Nodes send these
values, so they never change.  They are plain strings, so that older versions can unpickle an error.
"""

# --- InvalidRequest, from a node ------------------------------------------------------------------

# The topic already has exactly the requested number of partitions.
PARTITION_COUNT_REACHED = "partition_count_reached"
# The topic already has more than the requested number of partitions.
PARTITION_COUNT_EXCEEDED = "partition_count_exceeded"
# The call concerns a data shard, but lacks the header by which a client says that it knows shards.
CLIENT_KNOWS_NO_SHARDS = "client_knows_no_shards"
# A queue cannot use its dead-letter topic, because of that topic's settings or shards.
DEAD_LETTER_TOPIC_UNSUITABLE = "dead_letter_topic_unsuitable"
# The leader does not accept a record's time.  A leader with another clock might accept it.
RECORD_TIME_REFUSED = "record_time_refused"
# The node does not know the setting of a topic or a queue that `field` names.
SETTING_UNKNOWN = "setting_unknown"
# The leader does not know a call that another node's HTTP API has passed on.
METHOD_UNKNOWN = "method_unknown"
# A group's name is invalid, or the cluster has no room for the group or for its offsets.
GROUP_NOT_STORABLE = "group_not_storable"
# The metadata of committed offsets exceeds a limit.
OFFSET_METADATA_TOO_LARGE = "offset_metadata_too_large"
# The timeout of a Kafka transaction is out of range.
TRANSACTION_TIMEOUT_INVALID = "transaction_timeout_invalid"
# The topic is a mirror, and so it is read-only until it is promoted.
TOPIC_IS_MIRROR = "topic_is_mirror"
# The request is meant for a mirror topic, but the topic has another source, or none.
MIRROR_SOURCE_DIFFERS = "mirror_source_differs"
# A call by key concerns a topic without a key index.
KEY_INDEX_MISSING = "key_index_missing"
# A mirror may not move the queue, which has had a worker here, or was reset.
QUEUE_HAS_WORKED = "queue_has_worked"

# --- InvalidRequest, from the client --------------------------------------------------------------

# Another group of nodes has replaced a shard that this client has used.
SHARD_REPLACED = "shard_replaced"
# The values of the column that `field` names cannot be converted to records.
COLUMN_NOT_WRITABLE = "column_not_writable"
# A topic lacks Celery's settings, and the client may not change it.
CORRECTION_NOT_AUTHORIZED = "correction_not_authorized"

# --- NotAuthorized --------------------------------------------------------------------------------

# The node has no rules, and lacks the policy file that protects its cluster.
POLICY_FILE_MISSING = "policy_file_missing"


def has_cause(error: BaseException | None, cause: str) -> bool:
    """Tell whether an error of any class has one of the causes above."""
    return getattr(error, "cause", None) == cause

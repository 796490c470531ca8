"""Recognizes the errors of nodes before 0.7.0, which send no cause, by their fields and texts.

The texts here are those of released versions, so they never change, and a new error needs no entry.

Only this file derives a cause from a node's text.  Other code reads the text of an error where a
library such as gRPC, kombu or obstore offers nothing else, or to reword or throttle a message.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from distlog.errors.causes import (
    CLIENT_KNOWS_NO_SHARDS,
    DEAD_LETTER_TOPIC_UNSUITABLE,
    MEMBERS_NOT_CONNECTED,
    METHOD_UNKNOWN,
    PARTITION_COUNT_REACHED,
    RECORD_TIME_REFUSED,
    SETTING_UNKNOWN,
)

# The cause of an InvalidRequest, by the beginning of "FIELD: PROBLEM".
INVALID_REQUESTS = {
    # An older node also says this if the topic has more than the requested partitions.
    "partition_count: must be more than ": PARTITION_COUNT_REACHED,
    r"client: upgrade it to distlog 0\.5\.0 ": CLIENT_KNOWS_NO_SHARDS,
    "dead letters: ": DEAD_LETTER_TOPIC_UNSUITABLE,
    "timestamp_ms: ": RECORD_TIME_REFUSED,
    r"\S+: is not a setting of a topic": SETTING_UNKNOWN,
    # Nodes up to 0.8.0 give this error no cause.
    r"\S+: is no setting of a queue": SETTING_UNKNOWN,
    r"method: \S+ does not know ": METHOD_UNKNOWN,
}
# The texts with which older versions refuse what they cannot store: a Kafka batch (0.1), a Kafka
# batch with times (0.2), and a request without a block.
BLOCK_REFUSALS = (
    "unknown attributes 0x2",
    "a Kafka batch has neither times",
    "shorter than its header",
)


def with_cause(reason: str, metadata: Mapping[str, str]) -> Mapping[str, str]:
    """Return the fields of a received error, with the cause that its sender has left out."""
    if "cause" in metadata:
        return metadata
    cause = _cause_of(reason, metadata)
    return metadata if cause is None else {**metadata, "cause": cause}


def _cause_of(reason: str, metadata: Mapping[str, str]) -> str | None:
    if reason == "INVALID_REQUEST":
        text = f"{metadata.get('field')}: {metadata.get('problem')}"
        for pattern, cause in INVALID_REQUESTS.items():
            if re.match(pattern, text):
                return cause
    elif reason == "UPGRADE_NEEDED":
        nodes = metadata.get("nodes", "").split(", ")
        if all(each.endswith("(not connected)") for each in nodes):
            return MEMBERS_NOT_CONNECTED
    return None


def lacks_block_form(field: str, problem: str) -> bool:
    """Tell whether an InvalidRequest comes from a leader that stores no nulls or no times."""
    return field == "block" and any(refusal in problem for refusal in BLOCK_REFUSALS)


def lacks_links(problem: str) -> bool:
    """Tell whether a node before 0.5.0 has refused a link between shards, as another protocol."""
    return "version 1001" in problem

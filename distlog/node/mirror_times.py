"""Tells when the mirror topics were last caught up, for the metrics and for `distlog doctor`.

Nodes cannot see whether `distlog mirror` runs.  They see only the time that it sets in a topic.
"""

from __future__ import annotations

from collections.abc import Mapping

from distlog.base.display import count_text, duration_text, names_text
from distlog.cluster.replicated_log import ReplicatedLog

# The command renews the time every ten minutes.  The alert DistlogMirrorBehind has the same limit.
SYNCED_AGE_MAX_MS = 30 * 60_000


def synced_times_ms(log: ReplicatedLog) -> dict[str, int]:
    """Return the time of each mirror topic, or 0 if it has none, in the order of creation.

    Only the controller's leader returns any: another node may have missed a promotion.
    """
    replica = log.attached
    if replica is None or not log.is_leader or log.shards.is_data_shard:
        return {}
    return {
        topic.name: topic.settings.mirror_synced_ms or 0
        for topic in replica.state_machine.topics()
        if topic.settings.mirror_source
    }


def mirror_problem(times_ms: Mapping[str, int], now_ms: int) -> str:
    """Name the topics whose time is too old, the oldest first; "" if there are none."""
    names = [name for name, time_ms in times_ms.items() if now_ms - time_ms > SYNCED_AGE_MAX_MS]
    if not names:
        return ""
    names.sort(key=lambda name: times_ms[name])
    subject = count_text(len(names), "mirror topic was", "mirror topics were")
    age = duration_text(now_ms - times_ms[names[0]])
    if len(names) > 1:
        age = f"as long as {age}"
    return f"{subject} last caught up {age} ago: {names_text(names)}"

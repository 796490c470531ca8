"""Tells when the mirror topics were last caught up, for the metrics and for `distlog doctor`.

Nodes cannot see whether `distlog mirror` runs.  They see only the times that it sets in topics.
"""

from collections.abc import Mapping

from distlog.base.display import count_text, duration_text, names_text
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.state.configs import TopicConfigs

# The command renews the time every ten minutes.  The alert DistlogMirrorBehind has the same limit.
SYNCED_AGE_MAX_MS = 30 * 60_000


def synced_times_ms(log: ReplicatedLog) -> dict[str, int]:
    """Return the time for the metric of each mirror topic, in the order of creation.

    A topic that notes other missing things has the earlier of both times, so one alert covers both.
    """
    times_ms = {}
    for name, configs in _mirror_configs(log).items():
        times_ms[name] = configs.mirror_synced_ms or 0
        if behind := configs.mirror_behind:
            times_ms[name] = min(times_ms[name], behind.since_ms)
    return times_ms


def mirror_problems(log: ReplicatedLog) -> str:
    """Name all that has been behind for too long; "" if there is nothing."""
    now_ms = log.clock.wall_ms()
    topics = _mirror_configs(log)
    times_ms = {name: configs.mirror_synced_ms or 0 for name, configs in topics.items()}
    problems = [mirror_problem(times_ms, now_ms)]
    marks = [configs.mirror_behind for configs in topics.values() if configs.mirror_behind]
    if marks:
        since_ms, missing = min(marks)
        if now_ms - since_ms > SYNCED_AGE_MAX_MS:
            age = duration_text(now_ms - since_ms)
            problems.append(
                f"`distlog mirror` has been incomplete for {age}, and is missing {missing}"
            )
    return "; ".join(filter(None, problems))


def _mirror_configs(log: ReplicatedLog) -> dict[str, TopicConfigs]:
    """Return the mirror topics, but only on the controller's leader.

    Another node may have missed a promotion.
    """
    replica = log.attached
    if replica is None or not log.is_leader or log.shards.is_data_shard:
        return {}
    topics = replica.state_machine.topics()
    return {each.name: each.settings.configs for each in topics if each.settings.mirror_source}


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

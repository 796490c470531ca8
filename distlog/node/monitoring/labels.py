"""Chooses the consumer groups and the queues that get their own series.

Abandoned groups have the greatest lags, so the lag alone would hide the groups that matter.  The
members alone would hide a group whose only consumer has crashed.
"""

import heapq
from collections.abc import Sequence
from typing import NamedTuple

# The label for all other topics or groups together.  It is not a valid topic name.
OTHERS = "*"
# How many groups have their own label.  As many queues have one.
LABEL_COUNT_MAX = 100
# This many labels go to the greatest backlogs of recently active groups, with or without members.
# So neither healthy groups nor a stream of short-lived ones can end a crashed consumer's alert.
BACKLOG_LABEL_COUNT = 25
# A group without members counts as recently active for this long: one day.
RECENT_MS = 24 * 3600 * 1000


class Candidate(NamedTuple):
    """A group or a queue.  Candidates sort by their backlog."""

    # The figures that may need attention, the most important first.
    backlog: tuple[int, ...]
    name: str
    has_members: bool
    # The time of the last activity; 0: unknown.
    active_ms: int
    # The part of a group's lag that lies in mirror topics.
    mirrored_lag: int = 0


def labelled(candidates: Sequence[Candidate], now_ms: int) -> list[Candidate]:
    """Return the candidates that get a label."""
    since_ms = now_ms - RECENT_MS
    recent = [each for each in candidates if each.has_members or each.active_ms >= since_ms]
    behind = heapq.nlargest(BACKLOG_LABEL_COUNT, [each for each in recent if any(each.backlog)])
    active = heapq.nlargest(LABEL_COUNT_MAX, candidates, key=_activity)
    return list(dict.fromkeys(behind + active))[:LABEL_COUNT_MAX]


def _activity(candidate: Candidate) -> tuple[bool, int, Candidate]:
    """Rank groups with members by their backlog, and below them the others by their last use."""
    active_ms = 0 if candidate.has_members else candidate.active_ms
    return candidate.has_members, active_ms, candidate

"""The free space and the rate of writes of a shard, as its leader measures them."""

from collections import deque
from typing import NamedTuple

import msgspec

from distlog.base.runtime import Clock
from distlog.cluster.replica.attachment import Attachment
from distlog.records.partitions import log_name
from distlog.state.moves.repair import offline_count, stale_copies
from distlog.state.shards.records import Count

SAMPLE_INTERVAL_S = 1.0
# The rates are averages over this many intervals.
INTERVAL_COUNT = 10
STALE_NAME_COUNT_MAX = 100


class Usage(msgspec.Struct, frozen=True):
    """How full and how busy a shard is.  None stands for an unknown figure."""

    # Whether the shard refuses records for lack of space.
    is_full: bool = False
    # The free bytes on the fullest data disk of the voters in reach.
    free_size: Count | None = None
    # The bytes and the records that the shard appends in a second.
    byte_rate: Count | None = None
    record_rate: float | None = None
    # The names of the first stale copies, and the total size of all stale copies.
    stale_partitions: tuple[str, ...] = ()
    stale_size: Count = 0
    # The moved partitions that the shard owns, but has lost.
    offline_count: Count = 0


class _Sample(NamedTuple):
    time_s: float
    size: int
    record_count: int


class UsageMeter:
    """Measures the shard that this node leads."""

    def __init__(self, attachment: Attachment, clock: Clock) -> None:
        self._attachment = attachment
        self._clock = clock
        # The totals of appends during this leadership, the oldest first.
        self._samples: deque[_Sample] = deque(maxlen=INTERVAL_COUNT + 1)

    def tick(self) -> None:
        """Call it while this node leads."""
        now = self._clock.monotonic()
        if not self._samples or now - self._samples[-1].time_s >= SAMPLE_INTERVAL_S:
            state = self._attachment.state
            self._samples.append(_Sample(now, state.appended_size, state.appended_record_count))

    def stop(self) -> None:
        """Forget the samples.

        A follower's totals would give wrong rates: it may append in bursts, or install a snapshot.
        """
        self._samples.clear()

    def usage(self) -> Usage:
        state = self._attachment.state
        stale = [each.partition for each in stale_copies(state)]
        usage = Usage(
            is_full=self._attachment.replica.space.refuses_writes,
            free_size=self._free_size(),
            stale_partitions=tuple(log_name(*each.name) for each in stale[:STALE_NAME_COUNT_MAX]),
            stale_size=sum(each.size for each in stale),
            offline_count=offline_count(state),
        )
        if len(self._samples) < 2:
            return usage
        first = self._samples[0]
        last = self._samples[-1]
        span_s = last.time_s - first.time_s
        return msgspec.structs.replace(
            usage,
            byte_rate=round((last.size - first.size) / span_s),
            record_rate=round((last.record_count - first.record_count) / span_s, 1),
        )

    def _free_size(self) -> int | None:
        replica = self._attachment.replica
        followers = replica.raft.followers
        voters = replica.raft.voters
        if replica.space.is_full or not followers.lacking_space().keys().isdisjoint(voters):
            # A full node takes no records, although its disk may have a margin left.
            return 0
        sizes = [replica.space.free_size, *(followers.get(voter).free_size for voter in voters)]
        return min((each for each in sizes if each is not None), default=None)

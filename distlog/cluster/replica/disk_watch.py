"""Notices disks that hang or are very slow, and makes a leader with such a disk hand over.

    each tick:  sample the running sync of the journal, and the running checkpoint
                -> log a sync that waits too long
                -> follower: report slow disks to the leader
                -> leader: hand over if a majority has much faster disks

The watch itself needs no disk.  It counts times in ticks, so a paused process does not mistake its
pause for a slow disk.  docs/decisions/raft.md has the reasons.
"""

import logging
from collections.abc import Callable, Collection

from distlog.base.disk import SYNC_WAIT_MAX_S
from distlog.base.throttle import Throttle
from distlog.cluster.raft.messages import DiskTimes
from distlog.cluster.raft.voter import Raft
from distlog.cluster.replica.checkpoints import Checkpoints
from distlog.storage.journal.sync import JournalSync

logger = logging.getLogger("distlog.consensus.disk_watch")

# A sync that waits too long is logged again at this interval.
LOG_INTERVAL_S = 30.0
# A leader's disk is *behind* if a sync takes this long, and LAG_FACTOR times as long as on the
# disks of a majority.
# Every write waits for the journal, but writes wait for the data only when the journal is full.
JOURNAL_SLOW_S = 0.5
DATA_SLOW_S = 3.0
LAG_FACTOR = 4
# The leader hands over after it has waited this long for a disk that is behind.  Disks that stall
# together do not resume at the same instant.
HANDOVER_TIMEOUT_S = 2.0
# Each slow job multiplies the remembered duration of earlier jobs by this factor.
# Only a quick job clears that duration, so nodes with equally slow disks do not take turns.
DECAY = 0.8


def is_slow(times: DiskTimes) -> bool:
    """Tell whether a node would give up the lead to a majority with quick disks."""
    is_journal_slow = times.journal_sync_ms >= 1000 * JOURNAL_SLOW_S
    return is_journal_slow or times.data_wait_ms >= 1000 * DATA_SLOW_S


class JobTimer:
    """Times a series of jobs that run one after the other, such as the syncs of the journal."""

    def __init__(self) -> None:
        # How long the running job has run; 0 if no job runs, or the job began since the last tick.
        self.running_s = 0.0
        # The duration of the recent jobs; 0 if the last job was quick.
        self._recent_s = 0.0
        self._was_running = False
        self._finished_count = 0

    @property
    def longest_s(self) -> float:
        """The duration of the running job or of the recent jobs, whichever is longer."""
        return max(self.running_s, self._recent_s)

    def tick(self, interval_s: float, *, is_running: bool, finished_count: int) -> None:
        """Take a sample.  `finished_count` is the number of all jobs that have ended so far."""
        ended_count = finished_count - self._finished_count
        if ended_count:
            was_slow = ended_count == 1 and self.running_s > 0
            self._recent_s = max(self.running_s, DECAY * self._recent_s) if was_slow else 0.0
        is_same_job = is_running and self._was_running and not ended_count
        self.running_s = self.running_s + interval_s if is_same_job else 0.0
        self._was_running = is_running
        self._finished_count = finished_count


class DiskWatch:
    """Watches the speed of one replica's disks.  The replica's timer calls `tick`."""

    def __init__(
        self,
        *,
        raft: Raft,
        journal_sync: JournalSync,
        checkpoints: Checkpoints,
        interval_s: float,
        hand_over: Callable[[Collection[str]], None],
    ) -> None:
        """Create the watch.

        Args:
            interval_s: The time between two ticks.
            hand_over: Transfers leadership to one of the given voters, without waiting for this
                node's disk.
        """
        self._raft = raft
        self._journal_sync = journal_sync
        self._checkpoints = checkpoints
        self._interval_s = interval_s
        self._hand_over = hand_over
        self._journal = JobTimer()
        self._checkpoint = JobTimer()
        # The steps of a checkpoint: the sync of one log, or the removal of its obsolete files.
        self._data = JobTimer()
        # How long this leader has waited for a disk that is behind.
        self._behind_s = 0.0
        # The current time, counted in ticks.
        self._now_s = 0.0
        self._log_throttle = Throttle(LOG_INTERVAL_S)
        # Whether a warning was logged, and no quick sync has followed yet.
        self._has_warned = False

    @property
    def times(self) -> DiskTimes:
        """The times of this node's disks, as of the last tick."""
        return DiskTimes(
            journal_wait_ms=round(1000 * self._journal.running_s),
            data_wait_ms=round(1000 * self._data.running_s),
            journal_sync_ms=round(1000 * self._journal.longest_s),
            checkpoint_ms=round(1000 * self._checkpoint.longest_s),
        )

    @property
    def is_left_behind(self) -> bool:
        """Tell whether the journal's sync waits too long, and others commit without this node."""
        raft = self._raft
        is_passed = raft.journal.acknowledgeable_index < raft.leader_commit_index
        return is_passed and self._journal.running_s > SYNC_WAIT_MAX_S

    def tick(self) -> None:
        """Sample the disks, and react if a disk is slow."""
        interval_s = self._interval_s
        self._now_s += interval_s
        sync = self._journal_sync
        self._journal.tick(interval_s, is_running=sync.is_running, finished_count=sync.synced_count)
        checkpoints = self._checkpoints
        is_running = checkpoints.is_running
        self._data.tick(interval_s, is_running=is_running, finished_count=checkpoints.step_count)
        self._checkpoint.tick(
            interval_s, is_running=is_running, finished_count=checkpoints.finished_count
        )
        self._log_waits()
        if self._raft.is_leader:
            self._compare_with_followers()
        else:
            self._behind_s = 0.0
            self._raft.report_disks(self.times)

    def _log_waits(self) -> None:
        is_journal = self._journal.running_s >= self._data.running_s
        waited_s = max(self._journal.running_s, self._data.running_s)
        if waited_s > SYNC_WAIT_MAX_S and self._log_throttle.allows(self._now_s):
            self._has_warned = True
            logger.warning(
                "a sync does not return: the disk hangs or is very slow; see dmesg, and check the "
                "volume disk=%s waited_s=%.0f",
                "journal" if is_journal else "data",
                waited_s,
            )
        longest_s = max(self._journal.longest_s, self._data.longest_s)
        if self._has_warned and longest_s < JOURNAL_SLOW_S:
            self._has_warned = False
            self._log_throttle.forget()
            logger.info("syncs are quick again")

    def _compare_with_followers(self) -> None:
        """Hand over if this leader has waited too long for a disk that is behind a majority's."""
        raft = self._raft
        journal_s = self._journal.longest_s
        data_s = self._data.running_s
        if self._checkpoints.is_awaited:
            data_s = self._checkpoint.running_s
        is_journal_slow = journal_s >= JOURNAL_SLOW_S
        is_data_slow = data_s >= DATA_SLOW_S
        faster = self._faster_voters(journal_s, data_s) if is_journal_slow or is_data_slow else []
        if len(faster) < raft.majority_size:
            self._behind_s = 0.0
            return
        if is_data_slow or self._journal.running_s:
            self._behind_s += self._interval_s
        if self._behind_s >= HANDOVER_TIMEOUT_S:
            self._behind_s = 0.0
            logger.warning(
                "the leader's disk is far slower than those of a majority, so it gives up the "
                "lead: check the disk disk=%s waited_s=%.1f",
                "journal" if is_journal_slow else "data",
                journal_s if is_journal_slow else data_s,
            )
            self._hand_over(faster)

    def _faster_voters(self, journal_s: float, data_s: float) -> list[str]:
        """Return the voters that take entries, and would lead much faster than this node."""
        faster = []
        for voter in sorted(self._raft.recently_active(self._raft.replicas.counting)):
            if self._raft.followers.get(voter).is_paused:
                continue
            times = self._raft.disk_times_of(voter)
            has_faster_journal = LAG_FACTOR * times.journal_sync_ms <= 1000 * journal_s
            has_faster_data = LAG_FACTOR * times.checkpoint_ms <= 1000 * data_s
            if journal_s >= JOURNAL_SLOW_S:
                is_faster = has_faster_journal
            else:
                # The journal matters more, so a slow journal outweighs fast data.
                is_faster = has_faster_data and not is_slow(times)
            if is_faster:
                faster.append(voter)
        return faster

"""Finds the consumer groups that are stalled or have lost records, on the leader of shard 0.

That needs reads and the answers of other shards, for which a scrape can wait only briefly.  So each
scrape starts a look at the groups that it has read, and the next one reports a slow look.  A look
also repeats the groups that have a series, so that an alert ends soon, however long a pass takes.

These series have their own choice of groups: the smallest lag can be a dead consumer's.
"""

from collections.abc import Sequence
from itertools import chain

from distlog.base.tasks import Tasks
from distlog.cluster.groups.group_progress import (
    ForeignProgress,
    PartitionProgress,
    progress_of,
)
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.shards.group_losses import Loss
from distlog.errors import DistlogError
from distlog.node.monitoring.labels import LABEL_COUNT_MAX, OTHERS
from distlog.server.grpc.groups.group_lags import ForeignEnds
from distlog.server.grpc.groups.group_stalls import behind_in, stalled_ms

# The alert DistlogGroupStalled has the same limit.  Younger stalls get a series only if there is
# room.
STALL_MAX_MS = 15 * 60_000
# A scrape waits this long for its look.
LOOK_WAIT_S = 0.25

# By group.
Page = dict[str, Sequence[PartitionProgress | ForeignProgress]]


class GroupTroubles:
    """The stalls and the losses that the looks have found."""

    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log
        self._looks = Tasks()
        # When the last look began.  A group that has advanced since then costs no read.
        self._looked_ms = 0
        # By group: the length of its stall.  At most LABEL_COUNT_MAX groups.
        self.stalls_ms: dict[str, int] = {}
        self._labelled_losses: dict[str, Loss] = {}
        # The total of all other losses: in the last complete pass, and so far in this one.
        self._other_losses: Loss | None = None
        self._adding: Loss | None = None

    def losses(self) -> dict[str, Loss]:
        """Return the losses by label."""
        losses = dict(self._labelled_losses)
        if others := self._other_losses or self._adding:
            # A group may have the name of the label for the others.
            losses[OTHERS] = others.plus(losses.get(OTHERS))
        return losses

    def begin_pass(self) -> None:
        self._other_losses = self._adding
        self._adding = None

    def clear(self) -> None:
        """Forget everything, because this node does not lead."""
        self._looks.cancel()
        self.stalls_ms = {}
        self._labelled_losses = {}
        self._other_losses = None
        self._adding = None

    def look_at(self, page: Page) -> None:
        """Look at these groups in the background.  During a slow look, they wait for a pass."""
        if self._looks.is_running:
            return
        assert self._log.attached is not None, "a leader has a state"
        state = self._log.attached.state_machine
        repeated = {*self.stalls_ms, *self._labelled_losses} - page.keys()
        for name in repeated:
            page[name] = progress_of(state, name)
        if page:
            self._looks.start(self._look(page, repeated))

    async def await_look(self) -> None:
        """Wait briefly for the running look."""
        await self._looks.wait(LOOK_WAIT_S)

    async def _look(self, page: Page, repeated: set[str]) -> None:
        now_ms = self._log.clock.wall_ms()
        try:
            completed = await self._completed(page)
            await self._log.group_losses.learn(chain.from_iterable(completed.values()))
            self._find_losses(completed, repeated)
            await self._find_stalls(completed, now_ms)
        except DistlogError:
            # The node has lost its state, and the next scrape notices that.
            return
        self._looked_ms = now_ms

    async def _completed(self, page: Page) -> dict[str, list[PartitionProgress]]:
        ends = ForeignEnds(self._log.shards.owners, is_partial=True)
        await ends.fetch(chain.from_iterable(page.values()))
        return {name: ends.known(progress)[0] for name, progress in page.items()}

    def _find_losses(self, page: dict[str, list[PartitionProgress]], repeated: set[str]) -> None:
        found = []
        for name, progress in page.items():
            if loss := self._log.group_losses.of(name, progress):
                found.append((loss.first_ms, name, loss))
        found.sort(reverse=True)
        self._labelled_losses = {name: loss for _, name, loss in found[:LABEL_COUNT_MAX]}
        for _, name, loss in found[LABEL_COUNT_MAX:]:
            if name not in repeated:
                self._adding = loss.plus(self._adding)

    async def _find_stalls(self, page: dict[str, list[PartitionProgress]], now_ms: int) -> None:
        suspects = []
        for name, progress in page.items():
            behind = behind_in(self._log, name, progress)
            if behind and behind[0].advanced_ms <= (self._looked_ms or now_ms):
                advanced_ms = behind[0].advanced_ms
                # Forgotten groups must not hide a consumer that has died today.
                rank = now_ms - advanced_ms > STALL_MAX_MS, advanced_ms
                suspects.append((rank, name, behind))
        stalls_ms: dict[str, int] = {}
        for _, name, behind in sorted(suspects, reverse=True):
            if len(stalls_ms) == LABEL_COUNT_MAX:
                break
            if length_ms := await stalled_ms(self._log, behind):
                stalls_ms[name] = length_ms
        self.stalls_ms = stalls_ms

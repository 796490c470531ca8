"""The leader's view of its followers (`Followers`), and any node's view of its peers (`Replicas`).

A follower's progress belongs to one term, and comes from that term's acknowledgements.  A change
of leader clears the progress.  An acknowledgement counts only while its connection lasts: with
durability OS, a follower can lose acknowledged entries in a power cut.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from distlog.cluster.raft.messages import QUICK_DISKS, Allowance, AppendReply, DiskTimes
from distlog.cluster.raft.pysyncobj_adapter import Library
from distlog.cluster.raft.rules import Rules
from distlog.state.configuration import Configuration


class Followers:
    """The other members, as one leader sees them."""

    def __init__(self) -> None:
        # The next entry to send to each follower.
        # A follower without a key has been sent nothing in this term.
        self.next_index: dict[str, int] = {}
        # The highest raft index that each follower has acknowledged on its current connection.
        self.matched: dict[str, int] = {}
        # The last value of `matched`, kept after a disconnect.
        # It only says where to resume, and never counts towards a commit.
        self.last_matched: dict[str, int] = {}
        # When each follower last replied.
        self._heard: dict[str, float] = {}
        # The commit index last sent to each connected follower.
        self.told: dict[str, int] = {}
        # Followers that last reported waiting readers.
        self.with_readers: set[str] = set()
        # When any follower last reported waiting readers.
        self.readers_heard_at = float("-inf")
        # Followers that last reported a full disk.  The leader sends them no entries.
        self.full: set[str] = set()
        # Followers that last reported enough space to accept writes as a leader.
        self.with_space: set[str] = set()
        # The followers that reported too little space, each with the cause.
        self.lacking_space: dict[str, str] = {}
        # The allowance of each follower that lacks space.
        self.allowances: dict[str, Allowance] = {}
        # The free bytes that each follower last reported.
        self.free_sizes: dict[str, int | None] = {}
        # The time and the content of each follower's last report of slow disks.
        self._disk_reports: dict[str, tuple[float, DiskTimes]] = {}
        # Followers whose last rejection asked for entries that the journal has compacted.
        self._far_behind: set[str] = set()
        # Followers that seem to need compacted entries, and so must fetch a snapshot.
        self.stranded: set[str] = set()
        # The stranded followers that have been sent a heartbeat.  The leader probes with that
        # heartbeat before it demands a snapshot, because its view may be stale.
        self.probed: set[str] = set()

    def heard(self, follower: str, now: float, reply: AppendReply) -> None:
        """Record the time of a follower's reply, and the disks and the readers that it reports."""
        self._heard[follower] = now
        if reply.disk_times is not None:
            self._disk_reports[follower] = (now, reply.disk_times)
        if reply.has_readers:
            self.with_readers.add(follower)
            self.readers_heard_at = now
        elif self.with_readers:
            self.with_readers.discard(follower)
        self.free_sizes[follower] = reply.free_size
        if reply.lacks_space:
            self.allowances[follower] = reply.allowance
            self.lacking_space[follower] = reply.space_cause or "bytes"
            self.with_space.discard(follower)
        elif follower not in self.with_space:
            self.with_space.add(follower)
            self.lacking_space.pop(follower, None)
        if reply.is_refusing:
            self.full.add(follower)
        elif self.full:
            self.full.discard(follower)

    def heard_since(self, followers: Collection[str], since: float) -> set[str]:
        """Return the `followers` that have replied at or after the time `since`."""
        return {each for each in followers if each in self._heard and self._heard[each] >= since}

    def silent_since(self, followers: Collection[str], since: float) -> set[str]:
        """Return the `followers` whose last reply came before the time `since`.

        A follower that has never replied does not count as silent.
        """
        return {each for each in followers if self._heard.get(each, since) < since}

    def disk_times(self, follower: str, span_s: float) -> DiskTimes:
        """Return the times of a follower's disks.

        A follower repeats its report while a disk is slow.  So the report is over if the follower
        has replied for `span_s` without repeating it.
        """
        if follower not in self._disk_reports:
            return QUICK_DISKS
        reported_at, times = self._disk_reports[follower]
        return times if self._heard[follower] - reported_at <= span_s else QUICK_DISKS

    def untold(self, connected: Iterable[str], commit_index: int) -> list[str]:
        """Return the `connected` followers that were not sent `commit_index` yet, sorted."""
        return sorted(each for each in connected if self.told.get(each, 0) < commit_index)

    def matched_at(self, follower: str, raft_index: int) -> None:
        """Record a follower's acknowledgement.  This never lowers its match index."""
        self._far_behind.discard(follower)
        if raft_index > self.matched.get(follower, 0):
            self.matched[follower] = raft_index
            self.last_matched[follower] = raft_index
        if self.next_index.get(follower, 0) <= raft_index:
            self.next_index[follower] = raft_index + 1

    def rewound(self, follower: str, reply: AppendReply, first_index: int) -> None:
        """Rewind the next index to the hint of a follower that has rejected entries.

        Args:
            first_index: The first entry in the leader's journal.
        """
        next_index = reply.next_index
        if next_index <= first_index and not reply.success and follower not in self._far_behind:
            # The hint may go too far back, so try once from the start of the journal.
            self._far_behind.add(follower)
            next_index = first_index + 1
        # A stale rejection must not rewind past entries that the follower has acknowledged since.
        self.next_index[follower] = max(next_index, self.matched.get(follower, 0) + 1)

    def clear_stranded(self, follower: str) -> None:
        """Forget that a follower has seemed to need a snapshot."""
        self.stranded.discard(follower)
        self.probed.discard(follower)

    def came_back(self, follower: str, next_index: int) -> None:
        """Resume after the last entry that a reconnected follower acknowledged.

        Args:
            next_index: Where to start with a follower that is new in this term.
        """
        if follower in self.last_matched:
            self.next_index[follower] = self.last_matched[follower] + 1
        else:
            self.next_index.setdefault(follower, next_index)

    def drop(self, follower: str) -> None:
        """Forget the state that is valid only while the follower's connection lasts."""
        self._far_behind.discard(follower)
        self.full.discard(follower)
        self.with_space.discard(follower)
        self.lacking_space.pop(follower, None)
        self.allowances.pop(follower, None)
        self.free_sizes.pop(follower, None)
        self.clear_stranded(follower)
        self.told.pop(follower, None)
        self.with_readers.discard(follower)
        self._disk_reports.pop(follower, None)
        # The follower may restart and come back without the entries that it had written but not
        # synced.
        self.matched.pop(follower, None)

    def forget(self, follower: str) -> None:
        """Forget all state of a node that is no longer a member."""
        self.drop(follower)
        self.next_index.pop(follower, None)
        self.last_matched.pop(follower, None)
        self._heard.pop(follower, None)

    def clear(self) -> None:
        """Forget everything: the leadership or the term changed."""
        Followers.__init__(self)


# --- The other nodes ------------------------------------------------------------------------------
#
# `Replicas` tracks which peers are connected and which of them are members, and keeps the library
# informed.
#
# The newest configuration in the journal defines the members (`ConfigurationLog`).  When it
# changes, `Replicas` updates the library's voters in the same step, without the library's own
# membership commands.  Learners receive all entries but count towards no quorum, so the library
# sees them only while it sends.


class Replicas:
    """The other nodes, as one replica sees them."""

    def __init__(self, node_id: str, directory_id: str, rules: Rules, library: Library) -> None:
        """Track the peers.  `library` must know the other voters of the newest configuration."""
        self.node_id = node_id
        self.directory_id = directory_id
        self._rules = rules
        self._library = library
        # The directory id of each connected node, in connection order.
        self.connected: dict[str, str] = {}
        # The highest cluster level that each connected node supports.
        self.levels: dict[str, int] = {}
        # The last reported level of every node that has connected since this node started, by node
        # id and directory id.
        self.last_levels: dict[tuple[str, str], int] = {}
        # The connected nodes whose node id and directory id match a member, in connection order.
        self.reachable: dict[str, None] = {}
        # The other voters and learners.  The library knows only the voters.
        self.voters: frozenset[str] = frozenset()
        self.learners: frozenset[str] = frozenset()
        # The union of `voters` and `learners`.
        self.others: frozenset[str] = frozenset()
        # The configuration that `voters` and `learners` come from.
        self._known = self.configuration
        self._set_members(self._known)

    @property
    def configuration(self) -> Configuration:
        """Return the configuration in force on this node, committed or not."""
        return self._rules.configuration_log.newest

    @property
    def is_candidate(self) -> bool:
        """Tell whether this node is eligible to campaign."""
        return self._rules.candidacy.may_campaign(
            self.configuration, self.node_id, self.directory_id
        )

    @property
    def counting(self) -> dict[str, None]:
        """Return the reachable voters, in the order in which they connected."""
        return {each: None for each in self.reachable if each in self.voters}

    def counts(self, node_id: str) -> bool:
        """Tell whether a node counts towards a quorum.

        The node must be a connected voter with the expected directory id.
        """
        return node_id in self.voters and node_id in self.reachable

    # --- Events --------------------------------------------------------------------------------

    def connect(self, node_id: str, directory_id: str, level: int) -> None:
        """Record a connection to a node that supports cluster levels up to `level`."""
        self.connected[node_id] = directory_id
        self.levels[node_id] = level
        self.last_levels[node_id, directory_id] = level
        if self._is_member(node_id):
            self.reachable[node_id] = None
            self._notify_connected(node_id)

    def disconnect(self, node_id: str) -> None:
        """Record that the connection to a node is lost."""
        self.connected.pop(node_id, None)
        self.levels.pop(node_id, None)
        self._lose(node_id)

    def configuration_changed(self) -> frozenset[str]:
        """Bring the library's voters in line with the newest configuration.

        Return the nodes that were removed, or whose directory id changed.
        """
        before = self._known
        self._known = self.configuration
        kept = {
            each
            for each in self._known.members
            if self._role(before, each) == self._role(self._known, each)
        }
        gone = self.others - kept
        for node_id in sorted(gone):
            self._lose(node_id)
            if node_id in self.voters:
                self._library.remove_voter(node_id)
        self._set_members(self._known)
        for node_id in sorted(self.others - kept):
            if node_id in self.voters:
                self._library.add_voter(node_id)
        # Rebuilding from `connected` preserves the connection order.
        self.reachable = {each: None for each in self.connected if self._is_member(each)}
        for node_id in self.reachable:
            if node_id not in kept:
                self._notify_connected(node_id)
        # A promoted or demoted member has only changed its role.
        moved = {
            each for each in gone if before.directory_of(each) == self._known.directory_of(each)
        }
        return gone - moved

    def _set_members(self, configuration: Configuration) -> None:
        own = {self.node_id}
        self.voters = frozenset(configuration.voters.keys() - own)
        self.learners = frozenset(configuration.learners.keys() - own)
        self.others = self.voters | self.learners

    def _is_member(self, node_id: str) -> bool:
        return node_id in self.others and self._rules.identity.is_member(
            directory_id=self.connected[node_id],
            known_directory_id=self._known.directory_of(node_id),
        )

    def _role(self, configuration: Configuration, node_id: str) -> tuple[bool, str | None]:
        return node_id in configuration.voters, configuration.directory_of(node_id)

    def _notify_connected(self, node_id: str) -> None:
        # The library's voters include no learners.
        if node_id in self.voters:
            self._library.connected(node_id)

    def _lose(self, node_id: str) -> None:
        """Mark a node as unreachable, here and in the library."""
        if node_id not in self.reachable:
            return
        del self.reachable[node_id]
        if node_id in self.voters:
            self._library.disconnected(node_id)

"""Judges whether the followers of a leader could elect its successor."""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from distlog.api.log.v1 import log_pb2

# A node in another state may not know its connections, and has a finding of its own.
VOTING_STATES = ("following", "leaderless", "recovering")


class Weaknesses(NamedTuple):
    """The faults that the followers of one leader report.  A silent follower reports none."""

    # The pairs of followers without a connection.
    missing_links: frozenset[frozenset[str]] = frozenset()
    # The followers that do not follow.
    leaderless: frozenset[str] = frozenset()
    # The followers that lag after a lost connection, each with its last entry.  One that is in two
    # looks has got nothing between them.
    starved: frozenset[tuple[str, int]] = frozenset()

    @classmethod
    def of(
        cls, followers: Collection[str], statuses: Iterable[log_pb2.StatusResponse]
    ) -> Weaknesses:
        """Collect the reports.  `followers` are the voters other than the leader."""
        missing_links = set()
        leaderless = set()
        starved: set[tuple[str, int]] = set()
        voting = set()
        for status in statuses:
            if status.role == "leader":
                behind = filter(_lags_after_drop, status.members)
                starved.update((member.node_id, member.match_index) for member in behind)
            if status.node_id not in followers or status.state not in VOTING_STATES:
                continue
            voting.add(status.node_id)
            if status.state == "leaderless":
                leaderless.add(status.node_id)
            for member in status.members:
                if member.node_id in followers and not member.connected:
                    missing_links.add(frozenset((status.node_id, member.node_id)))
        starved = {(name, index) for name, index in starved if name in voting}
        return cls(frozenset(missing_links), frozenset(leaderless), frozenset(starved))

    def shared_with(self, other: Weaknesses) -> Weaknesses:
        return Weaknesses(
            self.missing_links & other.missing_links,
            self.leaderless & other.leaderless,
            self.starved & other.starved,
        )

    def prevent_election(self, followers: Collection[str]) -> bool:
        """Tell whether no follower reaches a majority of the voters without the leader."""
        voter_count = len(followers) + 1
        for candidate in followers:
            votes = [voter for voter in followers if {candidate, voter} not in self.missing_links]
            if 2 * len(votes) > voter_count:
                return False
        return True


def _lags_after_drop(member: log_pb2.MemberStatus) -> bool:
    # A full disk has a finding of its own.
    return member.drop_count > 0 and member.lag > 0 and not member.storage_full

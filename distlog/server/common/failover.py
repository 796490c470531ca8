"""Judges whether the followers of a leader could elect its successor."""

from __future__ import annotations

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

    @classmethod
    def of(
        cls, followers: Collection[str], statuses: Iterable[log_pb2.StatusResponse]
    ) -> Weaknesses:
        """Collect the reports.  `followers` are the voters other than the leader."""
        missing_links = set()
        leaderless = set()
        for status in statuses:
            if status.node_id not in followers or status.state not in VOTING_STATES:
                continue
            if status.state == "leaderless":
                leaderless.add(status.node_id)
            for member in status.members:
                if member.node_id in followers and not member.connected:
                    missing_links.add(frozenset((status.node_id, member.node_id)))
        return cls(frozenset(missing_links), frozenset(leaderless))

    def shared_with(self, other: Weaknesses) -> Weaknesses:
        return Weaknesses(
            self.missing_links & other.missing_links, self.leaderless & other.leaderless
        )

    def prevent_election(self, followers: Collection[str]) -> bool:
        """Tell whether no follower reaches a majority of the voters without the leader."""
        voter_count = len(followers) + 1
        for candidate in followers:
            votes = [voter for voter in followers if {candidate, voter} not in self.missing_links]
            if 2 * len(votes) > voter_count:
                return False
        return True

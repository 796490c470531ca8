"""Decides when this voter starts an election.

The voter starts a pre-vote after an election timeout, or almost at once when it loses the
connection to the leader.  Only a leadership transfer skips the pre-vote.

    timeout, connection lost -> pre-vote requests -> a majority grants -> the library's election
    TimeoutNow from the leader ----------------------------------------->

The library never campaigns by itself, because its own timeouts are set too high to expire.
All times here are on the library's clock, which counts a stall of this process as
`RaftSettings.step_time_max_s` at most.
"""

import logging
from collections.abc import Callable
from random import Random

from distlog.cluster.raft.messages import Message, PreVoteReply, PreVoteRequest, TimeoutNow
from distlog.cluster.raft.progress import Replicas
from distlog.cluster.raft.pysyncobj_adapter import Library, Owner, RaftSettings
from distlog.cluster.raft.rules import PreVote
from distlog.storage.journal.journal import Journal

logger = logging.getLogger("distlog.consensus.elections")

# A lost connection usually means that the leader died, and all followers notice at the same moment.
# Each waits a random time up to this limit before its pre-vote.
# A follower that grants another node's pre-vote meanwhile postpones its own.
LEADER_LOST_DELAY_MAX_S = 0.05
# The delay before a pre-vote without a majority is repeated.
# A pre-vote changes no term or vote, so the delay can be short.
ASK_AGAIN_MIN_S = 0.1
ASK_AGAIN_MAX_S = 0.2
# After a slow sync of its term or vote, a voter postpones its next pre-vote by up to this multiple
# of the sync's duration.  The other voters may sync as slowly, and a new election would void their
# votes.
VOTE_SYNC_FACTOR = 6


class Elections:
    """The election timer of one voter."""

    def __init__(
        self,
        *,
        voter: Owner,
        library: Library,
        replicas: Replicas,
        journal: Journal,
        pre_vote: PreVote,
        random: Random,
        settings: RaftSettings,
        send: Callable[[str, Message], None],
    ) -> None:
        """Start the timer.  The caller keeps `replicas` up to date."""
        self._voter = voter
        self._library = library
        self._replicas = replicas
        self._journal = journal
        self._pre_vote = pre_vote
        self._random = random
        self._timeout_min_s = settings.election_timeout_min_s
        self._timeout_max_s = settings.election_timeout_max_s
        self._send = send
        # When this voter last heard from a leader.
        # Startup counts, because the voter may have heard one just before it restarted.
        self._heard_at = library.now
        # When the next pre-vote is due.
        self._due_at = library.now
        # The current election timeout, which is random between the two limits.
        self._timeout_s = self._timeout_max_s
        # The number of elections that this voter has started.
        self.campaign_count = 0
        # The term whose leader told this voter to campaign.
        self._transfer_term = 0
        # The journal sequence of the last change of term or vote that a tick found unsynced, and
        # the time of that tick.
        self._awaited_sequence = 0
        self._awaited_since = 0.0
        if replicas.voters:
            self.wait_for_leader()

    def tick(self) -> None:
        """Start a pre-vote if one is due, and an election after a won pre-vote or a TimeoutNow.

        Call only on a node that is not the leader, and call `Library.tick` right afterwards.
        """
        if self._is_syncing_vote:
            self._wait_for_disks()
            return
        is_due = self._library.now >= self._due_at
        if not (is_due or self._must_campaign) or not self._replicas.is_candidate:
            return
        if is_due and not self._must_campaign:
            self._start_pre_vote()
        if self._must_campaign and self._can_campaign:
            self._pre_vote.abandon()
            self.campaign_count += 1
            term = self._voter.term
            reason = "transfer" if 0 < self._transfer_term == term else "no_leader"
            logger.info("election started term=%d reason=%s", term + 1, reason)
            self._library.campaign()

    @property
    def _is_syncing_vote(self) -> bool:
        """Tell whether the term or the vote waits for a sync, which takes long on a slow disk."""
        return self._journal.vote_sequence > self._journal.acknowledgeable_sequence

    def _wait_for_disks(self) -> None:
        """Postpone the next pre-vote in proportion to the time that the sync has taken so far."""
        now = self._library.now
        if self._awaited_sequence != self._journal.vote_sequence:
            self._awaited_sequence = self._journal.vote_sequence
            self._awaited_since = now
        # The election timeout is random, so voters with equal disks do not ask at the same time.
        factor = VOTE_SYNC_FACTOR * self._timeout_s / self._timeout_max_s
        self._due_at = max(self._due_at, now + factor * (now - self._awaited_since))

    @property
    def _must_campaign(self) -> bool:
        term = self._voter.term
        return self._transfer_term == term or self._pre_vote.is_won(term, self._replicas.voters)

    @property
    def _can_campaign(self) -> bool:
        # Without a connection the library would remember the request, and campaign much later
        # without a pre-vote.
        return bool(self._replicas.reachable) or not self._replicas.voters

    @property
    def hears_leader(self) -> bool:
        """Tell whether this voter leads, or has heard a leader within the shortest timeout."""
        return self._voter.is_leader or self._library.now < self._heard_at + self._timeout_min_s

    @property
    def has_leader(self) -> bool:
        """Tell whether this voter heard a leader recently.

        The limit is the time after which an isolated leader steps down.
        """
        return self._library.now < self._heard_at + 2 * self._timeout_max_s

    @property
    def _log_end(self) -> tuple[int, int]:
        """Return index and term of the last entry."""
        last_index = self._journal.last_index
        last_term = self._journal.term_at(last_index)
        assert last_term is not None, "the journal has a term for its last entry"
        return last_index, last_term

    def _start_pre_vote(self) -> None:
        self._due_at = self._random_time_in(ASK_AGAIN_MIN_S, ASK_AGAIN_MAX_S)
        term = self._voter.term
        request = PreVoteRequest(term, self._pre_vote.begin(term), *self._log_end)
        for voter in sorted(self._replicas.counting):
            self._send(voter, request)

    # --- Events --------------------------------------------------------------------------------

    def leader_heard(self) -> None:
        """Reset the election timer after a message from a leader of this term or a newer one."""
        self._heard_at = self._library.now
        self._due_at = self._heard_at + self._timeout_s
        self._pre_vote.abandon()

    def leader_lost(self) -> None:
        """Schedule an early pre-vote, because the connection to the leader is lost."""
        self._heard_at = float("-inf")
        self._due_at = min(self._due_at, self._random_time_in(0.0, LEADER_LOST_DELAY_MAX_S))

    def wait_for_leader(self) -> None:
        """Restart the election timer with a new random timeout, after a role change or a vote."""
        self._pre_vote.abandon()
        self._timeout_s = self._random.uniform(self._timeout_min_s, self._timeout_max_s)
        self._due_at = self._library.now + self._timeout_s

    def voters_changed(self) -> None:
        """Restart the election timer after a membership change.  A sole voter campaigns at once."""
        self.wait_for_leader()
        if not self._replicas.voters:
            self._due_at = self._library.now

    def term_adopted(self) -> None:
        """Restart a running pre-vote, because this voter has adopted a newer term."""
        if self._pre_vote.is_asking:
            self._pre_vote.abandon()
            self._due_at = self._random_time_in(0.0, LEADER_LOST_DELAY_MAX_S)

    def receive_request(self, sender: str, request: PreVoteRequest) -> None:
        """Grant the pre-vote if this voter would vote for `sender`.  A refusal sends no reply."""
        if self._is_syncing_vote:
            # A new election would void the vote that is on its way to the disk.
            return
        last_index, last_term = self._log_end
        if not self._pre_vote.grants(
            request,
            term=self._voter.term,
            last_index=last_index,
            last_term=last_term,
            hears_leader=self.hears_leader,
        ):
            return
        if sender < self._replicas.node_id:
            # If two voters ask at once, only the lower id continues.
            # Otherwise each would vote for itself and split the vote.
            self._pre_vote.abandon()
        self._due_at = max(self._due_at, self._random_time_in(ASK_AGAIN_MIN_S, ASK_AGAIN_MAX_S))
        self._send(sender, PreVoteReply(self._voter.term, request.number))

    def receive_reply(self, sender: str, reply: PreVoteReply) -> None:
        """Count a granted pre-vote."""
        if self._replicas.counts(sender):
            self._pre_vote.take(sender, reply)

    def receive_timeout_now(self, sender: str, message: TimeoutNow) -> None:
        """Accept a leadership transfer, but only from the current leader in the current term."""
        if sender == self._voter.leader and message.sender_term == self._voter.term:
            self._transfer_term = message.sender_term

    def _random_time_in(self, delay_min_s: float, delay_max_s: float) -> float:
        return self._library.now + self._random.uniform(delay_min_s, delay_max_s)

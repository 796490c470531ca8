"""Cluster formation: how nodes form or join a cluster, and which peers a member accepts.

A fixed set of voters forms a cluster once, and all of them must be present.  Every node sends its
random directory id in its hello.  A node that knows the directory ids of all voters, including its
own, writes the base configuration: node id -> directory id.  The cluster id is a hash of it, so two
nodes that saw different directories never agree on a cluster id.  A node without a configuration
adopts a peer's configuration, if that lists the node's own directory.  A single voter forms a
cluster by itself.

A joining node forms no cluster.  It waits until a member's hello lists it with its own directory
id, and then adopts the base configuration.  A node with --expect also runs an `Agreement` with
other such nodes meanwhile.  It joins or forms a cluster, whichever happens first.

After formation, a known node id with another directory id is not a member.  So a wiped node cannot
help elect a leader that lacks entries it had acknowledged, not even together with a voter that
never met it.  A removed identity is refused forever.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass

from distlog.cluster.transport.handshake import REMOVED, Hello
from distlog.errors import PeerRefused
from distlog.state.configuration import Configuration

WIPED = (
    "its data directory is not the one that the cluster knows under this node id (it was replaced "
    "or wiped), so it cannot vote: restore the old directory, or replace the member"
)
TAKEN = (
    "a member with another data directory has this node id: remove that one first (distlog "
    "cluster remove), or choose another --node-id"
)
# The refused node recognizes this text, also from a peer of another version, so never change it.
OLD_COPY = (
    "its data directory lacks entries that it had before (a backup, or an older copy, was put in "
    "its place), so it must not vote: stop it, remove the member (distlog cluster remove), and "
    "start it with an empty data directory and --join"
)
NO_MEMBER = "it is not one of the nodes listed in --peers, no member, and does not ask to --join"
WAITS = "this node waits to join a cluster"
# A new or joining member gets these refusals from nodes that do not know it yet.
TRANSIENT_REFUSALS = (NO_MEMBER, WAITS)


class Formation:
    """One node's view of which nodes belong to its cluster."""

    def __init__(
        self,
        node_id: str,
        directory_id: str,
        voters: Set[str],
        configuration: Configuration | None,
        agreement: Agreement | None = None,
        members: Callable[[], tuple[Configuration, Configuration] | None] = lambda: None,
    ) -> None:
        """Create the view of a node.

        Args:
            voters: The fixed set of voters, including this node.  Empty if this node joins an
                existing cluster, or forms one by `agreement`.
            members: Returns the journal's newest configuration and the newest committed one; None
                until there is a journal.
        """
        self._node_id = node_id
        self._directory_id = directory_id
        self._voters = frozenset(voters)
        # The base configuration.  None until the cluster has formed; it never changes afterwards.
        self.configuration = configuration
        self._members = members
        # Node id -> directory id, for this node and the peers that have no cluster yet.
        self._heard: dict[str, str] = {node_id: directory_id}
        # The agreement with other empty nodes on the first voters; None if this node takes part in
        # none.
        self.agreement = agreement

    @property
    def joins(self) -> bool:
        """Tell whether this node belongs to no cluster yet, and asks to become a member of one."""
        return self.configuration is None and not self._voters

    def judge(self, hello: Hello) -> PeerRefused | None:
        """Return the error with which to refuse a peer, or None to accept it."""
        if hello.node_id == self._node_id:
            problem = NO_MEMBER
        elif self.configuration is not None:
            problem = self._judge_formed(hello, self.configuration)
        elif self.joins:
            problem = self._judge_waiting(hello)
        else:
            problem = self._judge_unformed(hello)
        return PeerRefused(peer=hello.node_id, problem=problem) if problem else None

    def _judge_formed(self, hello: Hello, base: Configuration) -> str:
        newest, committed = self._members() or (base, base)
        if (hello.node_id, hello.directory_id) in committed.removed:
            return REMOVED
        known = {each.directory_of(hello.node_id) for each in (newest, committed)} - {None}
        # Accept a peer whose configuration is newer and includes this node: it may be the leader.
        knows_more = (
            hello.cluster_id == base.cluster_id
            and hello.configuration_index > newest.raft_index
            and hello.members.get(self._node_id) == self._directory_id
        )
        if hello.directory_id not in known and not knows_more:
            if hello.joins and not hello.cluster_id:
                return TAKEN if known else ""
            return WIPED if known else NO_MEMBER
        if hello.cluster_id not in ("", base.cluster_id):
            return self._wrong_cluster(hello, base)
        return ""

    def _judge_waiting(self, hello: Hello) -> str:
        expect = self.agreement.expect if self.agreement is not None else 0
        if hello.cluster_id or (expect and hello.expect == expect):
            return ""
        if expect and hello.expect:
            return (
                f"this node was started with --expect {expect}, and that one with --expect "
                f"{hello.expect}: give all nodes the same number, the initial number of voters"
            )
        if expect:
            return (
                f"this node waits for {expect} nodes with --expect {expect} to form a cluster, and "
                "that one was started without: it joins when there is one"
            )
        return WAITS

    def _judge_unformed(self, hello: Hello) -> str:
        if hello.node_id not in self._voters:
            return NO_MEMBER
        if hello.cluster_id and hello.voters.get(self._node_id) != self._directory_id:
            return (
                f"it belongs to cluster {hello.cluster_id}, which knows {self._node_id} with "
                "another data directory or not at all"
            )
        return ""

    def _wrong_cluster(self, hello: Hello, base: Configuration) -> str:
        return (
            f"it belongs to cluster {hello.cluster_id} and this node to {base.cluster_id}: check "
            "--peers and --data-dir on both. (If a data directory was replaced while the cluster "
            "formed for the first time, nothing was acknowledged yet: start all nodes again with "
            "empty ones.)"
        )

    def hear(self, hello: Hello) -> Configuration | None:
        """Process an accepted hello.

        Return the base configuration if this hello completes it; otherwise None.
        """
        if self.configuration is not None:
            return None
        if self.joins:
            if hello.members.get(self._node_id) == self._directory_id:
                self.configuration = _adopted(hello.cluster_id, hello.voters)
            elif self.agreement is not None and hello.cluster_id:
                self.agreement.found(hello.cluster_id)
            elif self.agreement is not None:
                proposal = FormationProposal(hello.proposal, hello.agreed)
                self.agreement.hear(hello.node_id, hello.directory_id, proposal)
                voters = self.agreement.outcome()
                self.configuration = Configuration.form(voters) if voters else None
        elif hello.cluster_id:
            self.configuration = _adopted(hello.cluster_id, hello.voters)
        else:
            self._heard[hello.node_id] = hello.directory_id
            self._form_if_complete()
        return self.configuration

    def forget(self) -> None:
        """Return to the unformed state, after the result of `hear` could not be stored."""
        self.configuration = None

    def known(self) -> Configuration | None:
        """Return the base configuration, if it is stored already or this node is the only voter."""
        if self.configuration is None:
            self._form_if_complete()
        return self.configuration

    def missing(self) -> list[str]:
        """Return the voters that have sent no hello yet, sorted.

        With an agreement, return a description of what it waits for.
        """
        if self.agreement is not None:
            return [self.agreement.missing()]
        return sorted(self._voters - self._heard.keys())

    def _form_if_complete(self) -> None:
        if self._heard.keys() == self._voters:
            self.configuration = Configuration.form(self._heard)


def _adopted(cluster_id: str, voters: Mapping[str, str]) -> Configuration | None:
    """Return a peer's base configuration; None if its cluster id is not the hash of its voters."""
    configuration = Configuration.form(dict(voters))
    return configuration if configuration.cluster_id == cluster_id else None


# --- How empty nodes agree ------------------------------------------------------------------------
#
# Empty nodes that were started with the same --expect N agree, once, on the first voters of the
# cluster.
#
#     propose the N smallest known node ids -> all N propose the same set -> agree to it
#                                           -> all N have agreed -> form the cluster
#
# Every node's hello has its proposal, and says whether the node has agreed to it.
# The node makes both durable before it sends them.
#
# Two sets that share a node never both form a cluster.  A node never forgets the smallest ids, so
# its proposals only move to smaller ids, even across restarts.  A node that has agreed to a set
# proposes no other, unless a node of that set proposes smaller ids.  That node has not agreed and
# never will, so the set can never form.  Thus all nodes of a formed set have agreed to it and never
# withdrawn, and none of them agrees to another set.
#
# A node that knows of an existing cluster makes no new agreement, and waits to join that cluster.
# A silent node may have a cluster, so a node agrees only while its addresses answer
# (node/membership/joining.py says which must).  The answers also name the other empty nodes, so all
# nodes with the same addresses choose the same set.
#
# Limit: an empty node cannot know of a node that none of its addresses leads to
# (docs/decisions/membership.md).


@dataclass(frozen=True, slots=True)
class FormationProposal:
    """The voters with which a node proposes to form a cluster."""

    # Node id -> directory id, sorted by node id.  Empty while the node knows too few nodes.
    voters: Mapping[str, str]
    # Whether the node has agreed to these voters.
    # It then proposes no others, unless this set can never form.
    is_agreed: bool = False

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(self.voters))


NOTHING = FormationProposal({})


class Agreement:
    """One empty node's side of the agreement on the first voters."""

    def __init__(
        self,
        node_id: str,
        directory_id: str,
        expect: int,
        proposal: FormationProposal,
        write: Callable[[FormationProposal], None],
    ) -> None:
        """Begin with the node's last proposal.

        Args:
            proposal: The last proposal that was stored in this data directory.
            write(proposal): Makes a proposal durable, before any peer sees it.
        """
        self._node_id = node_id
        self.expect = expect
        self._write = write
        # This node's current proposal.  Invariant: it is durable.
        self.proposal = proposal
        # The smallest node ids ever seen -> their latest directory ids.
        # Larger ids are not needed, and their number is unbounded.
        self._heard = {**proposal.voters, node_id: directory_id}
        # Node id -> the directory id and the proposal in that node's latest hello.
        self._proposals: dict[str, tuple[str, FormationProposal]] = {}
        # The addresses that did not answer in the last search; None before the first search.
        # A cluster may exist at any of them.
        self._silent: tuple[str, ...] | None = None
        # The id of an existing cluster; "" if none is known.
        self._cluster_id = ""
        # Whether this node also proposes nodes that its search does not find.  Such nodes do not
        # meet each other, so a set with two of them never forms.  False as long as the search may
        # still find enough nodes.
        self.takes_unlisted = True
        self._advance()

    def hear(self, node_id: str, directory_id: str, proposal: FormationProposal) -> None:
        """Process the proposal of another node with the same --expect.

        Raises StorageFull, DiskFailed: repeat the call later.
        """
        if not self.takes_unlisted and node_id not in self._heard:
            return
        self._heard[node_id] = directory_id
        self._proposals[node_id] = (directory_id, proposal)
        try:
            self._advance()
        finally:
            self._forget_the_others()

    def searched(self, empty: Mapping[str, str], silent: Sequence[str] = ()) -> bool:
        """Record the result of a search.

        Return True if all addresses have answered now, but not in the search before.  The caller
        must then repeat `hear` for each peer.

        Args:
            empty: Node id -> directory id of the nodes that answered with the same --expect.
            silent: The addresses that did not answer.
        """
        self._heard = {**empty, **self._heard}
        self._forget_the_others()
        before = self._silent
        self._silent = tuple(silent)
        return before != () and not silent

    def found(self, cluster_id: str) -> None:
        """Record that a cluster exists.  This node will join it, and not agree to form another."""
        self._cluster_id = cluster_id

    def outcome(self) -> Mapping[str, str] | None:
        """Return the voters once all of them have agreed to the same set; until then None."""
        if not self.proposal.is_agreed or self._node_id not in self.proposal.voters:
            return None
        is_complete = all(
            proposal is not None and proposal.is_agreed and proposal.voters == self.proposal.voters
            for proposal in self._proposals_of_others()
        )
        return self.proposal.voters if is_complete else None

    def missing(self) -> str:
        """Say what this node waits for."""
        if self._cluster_id:
            return f"cluster {self._cluster_id} to add this node"
        if self._silent and not self.proposal.is_agreed:
            return (
                f"an answer from {', '.join(self._silent)}, where a cluster may exist already "
                "(start each node there; if it is permanently gone, remove it from --join, "
                "--serf-join, Serf or DNS)"
            )
        if not self.proposal.voters:
            names = ", ".join(sorted(self._heard))
            return f"{self.expect} nodes, of which it knows {names}"
        if self._node_id not in self.proposal.voters:
            return f"{', '.join(self.proposal.names)} to form the cluster, which it then joins"
        waiting = [
            f"{each} with data directory {self.proposal.voters[each]}"
            for each, proposal in zip(self._others(), self._proposals_of_others(), strict=True)
            if proposal is None or proposal.voters != self.proposal.voters or not proposal.is_agreed
        ]
        return f"{', '.join(waiting)} to agree"

    # --- State transitions -----------------------------------------------------------------------

    def _advance(self) -> None:
        if self.proposal.is_agreed and self._is_void():
            self._propose(FormationProposal(self._smallest() or self.proposal.voters))
        if not self.proposal.is_agreed:
            smallest = self._smallest()
            if not smallest:
                return
            if smallest != self.proposal.voters:
                self._propose(FormationProposal(smallest))
            if self._silent == () and not self._cluster_id and self._all_propose_it():
                self._propose(FormationProposal(smallest, is_agreed=True))

    def _forget_the_others(self) -> None:
        kept = {*sorted(self._heard)[: self.expect], self._node_id}
        self._heard = {each: self._heard[each] for each in sorted(kept)}
        kept |= self.proposal.voters.keys()
        self._proposals = {each: self._proposals[each] for each in self._proposals if each in kept}

    def _propose(self, proposal: FormationProposal) -> None:
        self._write(proposal)
        self.proposal = proposal

    def _smallest(self) -> Mapping[str, str]:
        names = sorted(self._heard)[: self.expect]
        return {each: self._heard[each] for each in names} if len(names) == self.expect else {}

    def _all_propose_it(self) -> bool:
        return self._node_id in self.proposal.voters and all(
            proposal is not None and proposal.voters == self.proposal.voters
            for proposal in self._proposals_of_others()
        )

    def _is_void(self) -> bool:
        """Tell whether the set that this node has agreed to can never form a cluster."""
        own = self.proposal.names
        return any(
            # A proposal of another size comes from a node that was restarted with another --expect.
            proposal is not None and len(proposal.names) == len(own) and proposal.names < own
            for proposal in self._proposals_of_others()
        )

    def _others(self) -> list[str]:
        return [each for each in self.proposal.names if each != self._node_id]

    def _proposals_of_others(self) -> list[FormationProposal | None]:
        """Return the latest proposal of each other proposed voter.

        The entry is None for a voter that has sent no proposal under the proposed directory id.
        """
        found = []
        for each in self._others():
            directory_id, proposal = self._proposals.get(each, ("", NOTHING))
            found.append(proposal if directory_id == self.proposal.voters[each] else None)
        return found

"""A fixed set forms a cluster once, with all its nodes, and never with a replaced directory."""

from dataclasses import replace
from typing import Any

import msgspec

from distlog.cluster.transport.handshake import Hello
from distlog.node.membership.formation import NOTHING, Agreement, Formation, FormationProposal
from distlog.state.configuration import Addresses, Configuration

HERE = Addresses("h2:8401", "h2:8400")
NAMES = frozenset({"n1", "n2", "n3"})


def hello(node_id: str, directory_id: str, configuration: Configuration | None = None) -> Hello:
    return Hello(
        node_id=node_id,
        directory_id=directory_id,
        cluster_id=configuration.cluster_id if configuration else "",
        voters=dict(configuration.voters) if configuration else {},
    )


def fresh(node_id: str, directory_id: str) -> Formation:
    return Formation(node_id, directory_id, NAMES, None)


FORMED = Configuration.form({"n1": "d1", "n2": "d2", "n3": "d3"})


def test_cluster_forms_only_with_all_voters() -> None:
    formation = fresh("n1", "d1")
    assert formation.hear(hello("n2", "d2")) is None
    assert formation.missing() == ["n3"]
    assert formation.hear(hello("n3", "d3")) == FORMED


def test_hello_order_does_not_change_configuration() -> None:
    formation = fresh("n3", "d3")
    formation.hear(hello("n1", "d1"))
    assert formation.hear(hello("n2", "d2")) == FORMED


def test_a_cluster_of_one_forms_alone() -> None:
    assert Formation("n1", "d1", {"n1"}, None).known() == Configuration.form({"n1": "d1"})


def test_a_fixed_set_of_three_does_not_form_alone() -> None:
    assert fresh("n1", "d1").known() is None


def test_late_node_adopts_matching_configuration() -> None:
    formation = fresh("n3", "d3")
    greeting = hello("n1", "d1", FORMED)
    assert formation.judge(greeting) is None
    assert formation.hear(greeting) == FORMED


def test_configuration_must_match_cluster_id() -> None:
    forged = Configuration("0" * 16, FORMED.voters)
    assert fresh("n3", "d3").hear(hello("n1", "d1", forged)) is None


def test_wiped_node_learns_of_its_old_directory() -> None:
    refused = fresh("n2", "new").judge(hello("n1", "d1", FORMED))
    assert refused is not None
    assert "another data directory" in str(refused)


def test_wiped_node_is_refused_with_remedy() -> None:
    refused = Formation("n1", "d1", NAMES, FORMED).judge(hello("n2", "new"))
    assert refused is not None
    assert "replace" in str(refused)
    assert "cannot vote" in str(refused)


def test_wiped_and_late_node_cannot_form_alone() -> None:
    wiped = fresh("n2", "new")
    late = fresh("n3", "d3")
    assert wiped.hear(hello("n3", "d3")) is None
    assert late.hear(hello("n2", "new")) is None
    # The third node returns.
    # The late node accepts its configuration, and from then on refuses the wiped node.
    assert late.hear(hello("n1", "d1", FORMED)) == FORMED
    assert late.judge(hello("n2", "new")) is not None
    assert wiped.judge(hello("n1", "d1", FORMED)) is not None


def test_other_cluster_and_unknown_node_are_refused() -> None:
    formation = Formation("n1", "d1", NAMES, FORMED)
    other = Configuration("f" * 16, FORMED.voters)
    assert "belongs to cluster" in str(formation.judge(hello("n2", "d2", other)))
    assert "--peers" in str(formation.judge(hello("n9", "d9")))
    assert formation.judge(hello("n1", "d1")) is not None, "nobody else may use this node's id"


def test_formed_node_accepts_unformed_voter() -> None:
    assert Formation("n1", "d1", NAMES, FORMED).judge(hello("n2", "d2")) is None


# --- Joining and membership changes ---------------------------------------------------------------


def joining(node_id: str = "n4", directory: str = "d4") -> Formation:
    return Formation(node_id, directory, set(), None)


def changed(newest: Configuration, committed: Configuration | None = None) -> Formation:
    """Return n1's view after the members have changed since formation."""
    return Formation("n1", "d1", NAMES, FORMED, members=lambda: (newest, committed or newest))


def member(node_id: str, directory: str, configuration: Configuration, **more: Any) -> Hello:
    return Hello(
        node_id=node_id,
        directory_id=directory,
        cluster_id=FORMED.cluster_id,
        voters=dict(FORMED.voters),
        members=configuration.members,
        configuration_index=configuration.raft_index,
        **more,
    )


def asks(node_id: str, directory: str) -> Hello:
    return Hello(node_id=node_id, directory_id=directory, joins=True)


def test_joiner_waits_for_hello_that_lists_it() -> None:
    formation = joining()
    assert formation.known() is None
    assert formation.judge(member("n1", "d1", FORMED)) is None
    assert formation.hear(member("n1", "d1", FORMED)) is None
    other = replace(FORMED, learners={"n4": "another"})
    assert formation.hear(member("n1", "d1", other)) is None, "somebody else has its name"
    mine = replace(FORMED, learners={"n4": "d4"})
    assert formation.hear(member("n1", "d1", mine)) == FORMED, "the base, as everybody has it"
    assert not formation.joins


def test_joiner_verifies_cluster_id() -> None:
    formation = joining()
    forged = Hello(
        node_id="n1",
        directory_id="d1",
        cluster_id="f" * 16,
        voters=dict(FORMED.voters),
        members={"n4": "d4"},
    )
    assert formation.hear(forged) is None


def test_two_joiners_ignore_each_other() -> None:
    assert "waits to join" in str(joining().judge(asks("n5", "d5")))


def test_joiner_is_accepted_unless_name_is_taken() -> None:
    formation = changed(FORMED)
    assert formation.judge(asks("n4", "d4")) is None
    assert "remove that one first" in str(formation.judge(asks("n2", "a-new-disk")))


def test_removed_node_is_told_and_name_is_reusable() -> None:
    removed = replace(FORMED.without("n2"), raft_index=9)
    formation = changed(removed)
    assert "was removed" in str(formation.judge(member("n2", "d2", FORMED)))
    assert "was removed" in str(formation.judge(asks("n2", "d2")))
    assert formation.judge(asks("n2", "a-new-disk")) is None


def test_uncommitted_removal_does_not_count() -> None:
    """The removal may be lost with its leader, and then the member is still needed as a voter."""
    formation = changed(replace(FORMED.without("n2"), raft_index=9), FORMED)
    assert formation.judge(member("n2", "d2", FORMED)) is None


def test_unknown_new_leader_is_accepted() -> None:
    """It joined, became a voter and won, while this node was away."""
    newer = replace(FORMED, voters={**FORMED.voters, "n4": "d4"}, raft_index=20)
    assert changed(FORMED).judge(member("n4", "d4", newer)) is None
    replaced = replace(FORMED.without("n2").with_learner("n2", "new", {"n2": HERE}), raft_index=20)
    assert changed(FORMED).judge(member("n2", "new", replaced)) is None


def test_stranger_needs_more_than_cluster_name() -> None:
    for stranger in (
        member("n9", "d9", FORMED),
        member("n9", "d9", replace(FORMED, voters={"n9": "d9"}, raft_index=99)),
        Hello(node_id="n9", directory_id="d9", cluster_id=FORMED.cluster_id, joins=True),
    ):
        assert "--peers" in str(changed(FORMED).judge(stranger))


# --- Nodes that agree -----------------------------------------------------------------------------


def expecting(name: str, directory: str, expect: int = 3) -> Formation:
    agreement = Agreement(name, directory, expect, NOTHING, lambda _proposal: None)
    agreement.searched({})
    return Formation(name, directory, set(), None, agreement)


def waiting(name: str, directory: str, expect: int = 3, **others: Any) -> Hello:
    return Hello(node_id=name, directory_id=directory, joins=True, expect=expect, **others)


def test_equally_configured_nodes_form_cluster() -> None:
    formation = expecting("n1", "d1")
    heard = [waiting("n2", "d2"), waiting("n3", "d3")]
    assert [formation.judge(each) for each in heard] == [None, None]
    assert [formation.hear(each) for each in heard] == [None, None]
    agreement = formation.agreement
    assert agreement is not None
    assert agreement.proposal == FormationProposal(FORMED.voters)
    said: dict[str, Any] = {"proposal": dict(FORMED.voters), "agreed": True}
    assert formation.hear(waiting("n2", "d2", **said)) is None
    assert formation.missing() == ["n3 with data directory d3 to agree"]
    assert formation.hear(waiting("n3", "d3", **said)) == FORMED


def test_node_joins_found_cluster() -> None:
    formation = expecting("n4", "d4")
    member = replace_members(hello("n1", "d1", FORMED), {**FORMED.voters, "n4": "d4"})
    assert formation.judge(hello("n1", "d1", FORMED)) is None
    assert formation.hear(hello("n1", "d1", FORMED)) is None
    assert formation.missing() == [f"cluster {FORMED.cluster_id} to add this node"]
    assert formation.hear(member) == FORMED


def replace_members(heard: Hello, members: dict[str, str]) -> Hello:
    return msgspec.structs.replace(heard, members=members)


def test_different_expected_counts_are_refused() -> None:
    refused = expecting("n1", "d1").judge(waiting("n2", "d2", expect=5))
    assert refused is not None
    assert "started with --expect 3, and that one with --expect 5: give all nodes the same" in str(
        refused
    )


def test_join_only_node_reports_why_it_waits() -> None:
    refused = expecting("n1", "d1").judge(waiting("n2", "d2", expect=0))
    assert refused is not None
    assert "waits for 3 nodes with --expect 3" in str(refused)
    refused = Formation("n1", "d1", set(), None).judge(waiting("n2", "d2"))
    assert refused is not None
    assert "this node waits to join a cluster" in str(refused)

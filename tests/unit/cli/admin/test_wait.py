"""`distlog cluster wait` relies on each node's own status."""

import argparse
import asyncio
import dataclasses
import sys
from pathlib import Path

import pytest

from distlog.base.addresses import DEFAULT_SERVERS
from distlog.cli.admin.wait import (
    Waited,
    agreement,
    own_command,
    server_flag,
    summary,
    voter_count,
    wait_for_leader,
)
from distlog.cli.common import connecting
from distlog.cli.main import exit_code_of
from distlog.client.values import Member, NodeStatus
from distlog.errors import NoLeader


def status(node_id: str, leader_id: str, term: int, cluster_id: str = "c") -> NodeStatus:
    """Return a status with only the fields that matter here."""
    return NodeStatus(
        node_id=node_id,
        cluster_id=cluster_id,
        role="leader" if node_id == leader_id else "follower",
        term=term,
        leader_id=leader_id,
        commit_index=0,
        applied_index=0,
        last_index=0,
        checkpoint_index=0,
        journal_size=0,
        members=(),
        topics=(),
        version="",
    )


def agreeing(*statuses: NodeStatus) -> list[str]:
    return sorted(each.node_id for each in agreement(statuses))


def test_same_leader_and_term_is_agreement() -> None:
    assert agreeing(status("n1", "n2", 3), status("n2", "n2", 3), status("n3", "n2", 3)) == [
        "n1",
        "n2",
        "n3",
    ]


def test_no_agreement_without_leader() -> None:
    assert agreeing() == []
    assert agreeing(status("n1", "", 3), status("n2", "", 4)) == []


def test_leader_must_confirm_its_role() -> None:
    assert agreeing(status("n1", "n2", 3), status("n3", "n2", 3)) == []
    assert agreeing(status("n1", "n2", 3), status("n2", "", 3)) == []


def test_the_newest_term_decides() -> None:
    assert agreeing(status("n1", "n1", 3), status("n2", "n3", 4), status("n3", "n3", 4)) == [
        "n2",
        "n3",
    ]


def test_node_of_another_cluster_is_ignored() -> None:
    assert agreeing(status("n1", "n1", 3), status("n2", "n1", 3, "other")) == ["n1"]


def test_node_with_two_addresses_counts_once() -> None:
    assert agreeing(status("n1", "n1", 3), status("n1", "n1", 3)) == ["n1"]


@pytest.mark.parametrize(
    ("voters", "learners", "target", "expected"),
    [
        pytest.param(3, 0, 3, 3, id="all vote"),
        pytest.param(1, 2, 0, 3, id="without a target whoever joins votes soon"),
        pytest.param(3, 2, 3, 3, id="spares stay learners"),
        pytest.param(2, 2, 3, 3, id="one of them is about to vote"),
        pytest.param(4, 0, 3, 4, id="one more than the target is to go"),
    ],
)
def test_current_and_future_voters_are_awaited(
    voters: int, learners: int, target: int, expected: int
) -> None:
    members = tuple(
        Member(f"n{each}", "", False, True, 0, is_voter=each < voters)
        for each in range(voters + learners)
    )
    leader = dataclasses.replace(status("n0", "n0", 1), members=members, target=target)
    assert voter_count(leader) == expected


@pytest.mark.parametrize(
    ("program", "shown"),
    [(".venv/bin/distlog", ".venv/bin/distlog"), ("/usr/local/bin/distlog", "distlog")],
)
def test_hint_works_in_current_directory(
    program: str, shown: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [str(tmp_path / program)])
    assert own_command() == shown


@pytest.mark.parametrize(
    ("given", "variable", "shown"),
    [
        (DEFAULT_SERVERS, "", ""),
        ("127.0.0.1:1", "127.0.0.1:1", ""),
        ("127.0.0.1:1", "", "--server 127.0.0.1:1 "),
        (DEFAULT_SERVERS, "127.0.0.1:1", f"--server {DEFAULT_SERVERS} "),
    ],
)
def test_hint_names_servers_only_if_needed(
    given: str, variable: str, shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTLOG_SERVER", variable)
    assert server_flag(argparse.Namespace(server=given)) == shown


def test_wait_reason_is_printed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(connecting, "SILENCE_MAX_S", 0.0)
    with pytest.raises(NoLeader, match="Connection refused"):
        asyncio.run(wait_for_leader(["127.0.0.1:1"], None, 0.2))
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("distlog: waiting for a leader: 127.0.0.1:1: ")


@pytest.mark.parametrize(
    ("count", "ending"), [(1, ""), (2, ", and the learner n2"), (3, ", and the learners n2, n3")]
)
def test_summary_names_learners(count, ending):
    members = tuple(
        Member(f"n{each}", "", False, True, 0, is_voter=each == 1) for each in range(1, count + 1)
    )
    leader = dataclasses.replace(status("n1", "n1", 1), members=members)
    assert summary(Waited(leader, 1)) == f"n1 leads 1 node{ending}"


def test_too_few_nodes_are_no_missing_leader(distlog, capsys):
    flags = ["--server", distlog.address, "--expect", "2", "--timeout", "0.1"]
    assert exit_code_of(["cluster", "wait", *flags]) == 1
    assert "error: n1 leads 1 node, which is too few (127.0.0.1:" in capsys.readouterr().err


def test_wait_names_an_unregistered_shard(monkeypatch):
    async def no_addresses(*_):
        return []

    monkeypatch.setattr("distlog.cli.admin.addresses.nodes_in", no_addresses)
    with pytest.raises(NoLeader, match=r"^shard 2 is not available \(no node at --server knows"):
        asyncio.run(wait_for_leader(["127.0.0.1:1"], None, 0, shard=2))

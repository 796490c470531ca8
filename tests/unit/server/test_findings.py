"""The rules by which the console and `distlog doctor` judge a cluster."""

from types import SimpleNamespace
from typing import Any

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.server.common import findings
from distlog.server.common.findings import (
    NodeAnswer,
    Survey,
    earlier_losses,
    examine,
    examine_moves,
)

NOW_MS = 1_700_000_000_000
DAY_MS = 86_400_000
GIB = 1 << 30
NAMES = ("n1", "n2", "n3")


def healthy() -> dict[str, NodeAnswer]:
    members = [
        log_pb2.MemberStatus(
            node_id=name,
            connected=True,
            client_address=f"{name}:1",
            peer_address=f"{name}:2",
            level_max=4,
        )
        for name in NAMES
    ]
    vitals = log_pb2.Vitals(
        time_ms=NOW_MS,
        disk_size=50 * GIB,
        certificate_expires_ms=NOW_MS + 30 * DAY_MS,
        certificate_warns_ms=NOW_MS + 16 * DAY_MS,
    )
    shared = {
        "leader_id": "n1",
        "members": members,
        "version": "1",
        "disk_free": 9 * GIB,
        "vitals": vitals,
    }
    return {
        name: NodeAnswer(
            log_pb2.StatusResponse(
                node_id=name, role="leader" if name == "n1" else "follower", **shared
            ),
            NOW_MS,
            NOW_MS,
        )
        for name in NAMES
    }


def found(answers: dict[str, NodeAnswer], *groups: log_pb2.GroupSummary) -> list[str]:
    return [
        f"{each.severity} {each.check} {each.subject}".strip()
        for each in examine(Survey(answers), {}, groups)
    ]


@pytest.mark.parametrize(
    ("name", "path", "value", "expected"),
    [
        ("n1", "leader_id", "", "error leader"),
        ("n1", "state", "leaderless", "error leader"),
        ("n1", "members.2.connected", False, "error node n3"),
        ("n1", "members.2.lag", 20_000, "warning lag n3"),
        ("n1", "members.2.drop_count", 4, "warning node n3"),
        ("n1", "members.2.learner", True, "warning voters"),
        ("n1", "members.1.client_address", "localhost:1", "warning address n2"),
        ("n1", "vitals.transaction_age_ms", 61_000, "warning transaction"),
        ("n1", "vitals.mirror_problem", "2 mirror topics are behind", "warning mirror"),
        ("n2", "vitals.time_ms", NOW_MS + 3000, "warning clock n2"),
        ("n1", "vitals.time_ms", NOW_MS - 3000, "warning clock n1"),
        ("n2", "disk_free", 4 * GIB, "warning disk n2"),
        ("n2", "journal_disk_free", 1 << 20, "warning disk n2"),
        ("n2", "storage_full", True, "error disk n2"),
        ("n2", "members.1.journal_wait_ms", 5100, "error disk n2"),
        ("n1", "members.0.data_wait_ms", 5100, "error disk n1"),
        ("n2", "state", "copying", "warning node n2"),
        ("n2", "members.2.copy_stall", "its disk is full", "error node n3"),
        ("n2", "vitals.console_lacks_certificates", True, "warning access n2"),
        ("n2", "vitals.oidc_problem", "it is down", "error access n2"),
        ("n2", "vitals.oidc_settings", "another issuer", "warning access"),
        ("n2", "version", "2", "warning version"),
        ("n3", "vitals.certificate_warns_ms", NOW_MS - 1, "warning certificate n3"),
        ("n3", "vitals.authority_expires_ms", NOW_MS - 1, "error certificate n3"),
    ],
)
def test_one_fault_gives_one_finding(name: str, path: str, value: Any, expected: str) -> None:
    answers = healthy()
    assert found(answers) == []
    *parents, field = path.split(".")
    message: Any = answers[name].status
    for part in parents:
        message = message[int(part)] if part.isdigit() else getattr(message, part)
    setattr(message, field, value)
    assert found(answers) == [expected]


def test_no_remedy_needs_a_leader_without_one() -> None:
    answers = healthy()
    del answers["n3"]
    status = answers["n1"].status
    status.members[2].connected = False
    status.members.add(node_id="n4", connected=True, journal_wait_ms=9000)
    status.disk_free = 1 << 20
    status.vitals.transaction_age_ms = 61_000
    status.vitals.mirror_problem = "2 mirror topics are behind"
    answers["n2"].status.storage_full = True

    def remedies() -> str:
        return " ".join(each.remedy for each in examine(Survey(answers), {}, ()))

    needs = ("cluster remove", "--join", "topic configure", "topic delete", "abort", "replace")
    assert [each for each in needs if each not in remedies()] == []
    status.leader_id = ""
    assert [each for each in needs if each in remedies()] == []
    assert "Most voters are lost" in remedies()


def test_follower_is_compared_with_its_leader_in_the_flags_that_both_report() -> None:
    answers = healthy()
    answers["n1"].status.vitals.shared_settings.update({"--a": "1", "--b": "1"})
    answers["n2"].status.vitals.shared_settings.update({"--a": "1", "--c": "2"})
    assert found(answers) == []
    answers["n2"].status.vitals.shared_settings["--b"] = "2"
    assert found(answers) == ["warning access n2"]


def test_slow_answer_is_no_wrong_clock() -> None:
    answers = healthy()
    answers["n2"] = answers["n2"]._replace(asked_ms=NOW_MS - 9000)
    answers["n3"] = answers["n3"]._replace(answered_ms=NOW_MS + 9000)
    assert found(answers) == []


def test_leader_reports_the_hanging_disk_of_a_node_that_refuses() -> None:
    answers = healthy()
    del answers["n3"]
    answers["n1"].status.members[2].journal_wait_ms = 12_000
    assert found(answers) == ["error disk n3"]


@pytest.mark.parametrize(
    ("cause", "match_index", "problem", "remedy"),
    [
        ("", 9, "The disk of n3 is full", "`distlog topic delete`"),
        ("inodes", 9, "n3 has no inodes left", "`df -i`"),
        ("quota", 9, "n3 has no disk quota left", "Raise the quota"),
        ("journal", 9, "no space on the journal's disk", "--journal-size-max"),
        ("bytes", 5, "The disk of n3 is full", "`distlog cluster rejoin`"),
    ],
)
def test_full_disk_is_named_with_a_remedy_that_works(cause, match_index, problem, remedy) -> None:
    answers = healthy()
    del answers["n3"]
    answers["n1"].status.commit_index = 9
    full = log_pb2.MemberStatus(storage_full=True, storage_cause=cause, match_index=match_index)
    answers["n1"].status.members[2].MergeFrom(full)
    (finding,) = examine(Survey(answers), {}, ())
    assert problem in finding.problem
    assert remedy in finding.remedy


def test_leader_reports_the_full_disk_of_a_node_that_refuses() -> None:
    answers = healthy()
    answers["n1"].status.members[2].storage_full = answers["n3"].status.storage_full = True
    assert found(answers) == ["error disk n3"]
    del answers["n3"]
    assert found(answers) == ["error disk n3"]


def test_running_node_is_not_told_to_start() -> None:
    answers = healthy()
    answers["n1"].status.members[1].connected = False
    (finding,) = examine(Survey(answers), {}, ())
    assert finding.problem == "n2 runs, but has no connection to n1."
    assert finding.remedy.startswith("Check the network between them")


@pytest.mark.parametrize(
    ("member_count", "first_ms", "last_ms", "is_finding"),
    [
        (0, DAY_MS - 1, 0, True),
        (0, DAY_MS, 0, False),
        (1, 9 * DAY_MS, 60_000, True),
        (1, DAY_MS, 3_600_000, False),
    ],
)
def test_loss_is_a_finding_or_a_remark(member_count, first_ms, last_ms, is_finding) -> None:
    ages = {"first_loss_age_ms": first_ms, "last_loss_age_ms": last_ms}
    group = log_pb2.GroupSummary(group="g", member_count=member_count, lost_count=1, **ages)
    assert found(healthy(), group) == (["warning loss g"] if is_finding else [])
    assert ("'g'" in earlier_losses([group])) != is_finding


def test_many_groups_with_losses_are_named() -> None:
    groups = [log_pb2.GroupSummary(group=f"g{each}", lost_count=1) for each in range(200)]
    findings = examine(Survey(healthy()), {}, groups)
    assert len(findings) == 21
    assert "'g199'" in findings[0].problem


def test_stuck_groups_are_named_up_to_a_limit() -> None:
    slow = log_pb2.GroupSummary(group="slow", stalled_ms=9000)
    stuck = log_pb2.GroupSummary(group="g", stalled_ms=DAY_MS)
    assert found(healthy(), slow, stuck) == ["warning group g"]
    assert len(found(healthy(), *[stuck] * 1000)) == 21


@pytest.mark.parametrize(
    ("phase", "is_stuck", "severities"),
    [
        ("copying", False, []),
        ("waiting", True, ["warning"]),
        ("committed", False, []),
        ("committed", True, ["error"]),
        ("cancelled", False, []),
    ],
)
def test_only_a_stuck_cutover_is_an_error(phase: str, is_stuck: bool, severities: list) -> None:
    response = log_pb2.DescribeMoveResponse(move={"phase": phase, "is_stuck": is_stuck})
    assert [each.severity for each in examine_moves([], response)] == severities


@pytest.mark.parametrize(
    ("partition_count", "move", "subjects"),
    [
        (1, None, ["shard 0"]),
        (1, {"phase": "cancelled", "source": 0}, ["shard 0"]),
        (1, {"phase": "copying", "source": 1}, ["shard 0"]),
        (1, {"phase": "copying", "source": 0}, []),
        (0, None, []),
    ],
)
def test_drain_needs_its_own_move(partition_count: int, move: dict | None, subjects: list) -> None:
    shards = [
        log_pb2.ShardSummary(number=0, is_draining=True, partition_count=partition_count),
        log_pb2.ShardSummary(number=1, partition_count=1),
    ]
    response = log_pb2.DescribeMoveResponse(move=move)
    assert [each.subject for each in examine_moves(shards, response)] == subjects


def test_doctor_offers_no_removal_of_one_of_two_voters():
    def remedy(count):
        members = [SimpleNamespace(learner=False)] * count
        (finding,) = findings._voters(SimpleNamespace(members=members))
        return finding.remedy

    assert "cluster remove" not in remedy(2)
    assert "cluster remove" in remedy(4)

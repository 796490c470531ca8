"""The findings about a cluster that may not survive its leader."""

import asyncio

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.server.common import findings
from distlog.server.common.findings import NodeAnswer, Survey, examine, with_second_look


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(findings, "SECOND_LOOK_S", 0)


def survey(names, cut="", *, silent="", learners="", term=1, **states):
    """Return the answers of nodes with one letter each.  a leads, and `cut` is like "bc bd"."""
    missing = [set(link) for link in cut.split()]
    answers = {}
    for name in names:
        status = log_pb2.StatusResponse(node_id=name, leader_id="a", term=term)
        status.role = "leader" if name == "a" else "follower"
        status.state = states.get(name, "leading" if name == "a" else "following")
        for other in names:
            is_connected = {name, other} not in missing
            status.members.add(node_id=other, connected=is_connected, learner=other in learners)
        if name not in silent:
            answers[name] = NodeAnswer(status, 0, 0)
    return Survey(answers)


async def found(first, second):
    confirmed = await with_second_look(first, lambda: asyncio.sleep(0, second))
    own = [finding for finding in examine(confirmed, {}, ()) if finding.check == "failover"]
    return ", ".join(f"{finding.severity} {finding.subject}" for finding in own)


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        (survey("abc", "bc"), "error b"),
        (survey("abc", "bc", silent="b"), "error b"),
        (survey("abc", c="leaderless"), "warning c"),
        (survey("abc", "bc", c="leaderless"), "error b, error c"),
        (survey("abcd", "bc"), "warning b"),
        (survey("abcd", "bc bd"), "error b, error b"),
        (survey("abcd", "bc", learners="d"), "error b"),
        (survey("abcde", "bc", silent="de"), "warning b"),
        (survey("abcde", "bc bd cd"), "warning b, warning b, warning c"),
        (survey("abcde", "bc bd ae be ce de", silent="e"), "error b, error b"),
    ],
)
async def test_error_only_without_a_successor(answers, expected):
    assert await found(answers, answers) == expected


@pytest.mark.parametrize(
    "answers",
    [
        survey("abc"),
        survey("abc", "bc", silent="bc"),
        survey("abc", "ac bc", c="leaderless"),
        survey("abc", "bc", silent="b", c="starting"),
        survey("abc", "bc", a="leaderless"),
        survey("ab", b="leaderless"),
        survey("abcd", "bd", learners="d", d="leaderless"),
    ],
)
async def test_no_second_look_without_a_weakness(answers):
    assert await with_second_look(answers, lambda: pytest.fail("a second look")) is answers


@pytest.mark.parametrize(
    "second",
    [
        None,
        survey("abcd"),
        survey("abcd", "bd"),
        survey("abcd", "bc", silent="bc"),
        survey("abcd", "bc", d="leaderless", term=2),
    ],
)
async def test_unconfirmed_weakness_is_no_finding(second):
    assert await found(survey("abcd", "bc", d="leaderless"), second) == ""


@pytest.mark.parametrize(
    ("second_index", "state", "expected"),
    [(4, "following", "warning c"), (5, "following", ""), (4, "copying", "")],
)
async def test_follower_that_gets_nothing_after_a_drop(second_index, state, expected):
    looks = survey("abc", c=state), survey("abc", c=state)
    for look, index in zip(looks, (4, second_index), strict=True):
        behind = log_pb2.MemberStatus(drop_count=1, lag=20, match_index=index)
        look.answers["a"].status.members[2].MergeFrom(behind)
    assert await found(*looks) == expected

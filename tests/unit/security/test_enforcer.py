"""The enforcer: the meaning of rules, prefiltering them for Casbin, and the decision cache."""

import gc
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.errors import ConfigurationInvalid, NoLeader
from distlog.security import enforcer as deciding
from distlog.security.authorizer import ANSWER_COUNT_MAX, Authorizer
from distlog.security.enforcer import (
    MODEL,
    SUBJECT_COUNT_MAX,
    ModelEnforcer,
    PolicyEnforcer,
    enforcer,
)
from distlog.security.policy import Action, Permission, Policy, RoleMembership, Rule

POLICY = Policy(
    (
        Permission("alice", "orders-*", "produce"),
        Permission("bob", "orders", "*"),
        Permission("*", "public", "consume"),
        Permission("keepers", "*", "administer"),
        RoleMembership("carol", "keepers"),
        RoleMembership("dave", "seniors"),
        RoleMembership("seniors", "keepers"),
        Permission("erin", "group:work*", "consume"),
        Permission("frank", "g*", "*"),
        Permission("frank", "t*", "*"),
        Permission("gina", "transaction:app-*", "produce"),
        Permission("hank", "*", "produce"),
        Permission("ivan", "topic:*", "produce"),
    )
)


@pytest.mark.parametrize(
    ("subject", "action", "topic", "is_allowed"),
    [
        ("alice", "produce", "orders-1", True),
        ("alice", "produce", "orders-", True),
        ("alice", "produce", "orders", False),
        ("alice", "consume", "orders-1", False),
        ("alice", "describe", "orders-1", True),
        ("alice", "describe", "orders", False),
        ("alice", "describe", "*", False),
        ("alice", "produce", "*", False),
        ("bob", "administer", "orders", True),
        ("bob", "administer", "orders-1", False),
        ("bob", "administer", "*", False),
        ("", "consume", "public", True),
        ("", "consume", "publi", False),
        ("", "produce", "public", False),
        ("*", "consume", "public", True),
        ("carol", "administer", "*", True),
        ("carol", "administer", "orders", True),
        ("carol", "describe", "*", True),
        ("carol", "produce", "orders", False),
        ("dave", "administer", "orders", True),
        # A role name is not a subject name.
        ("keepers", "administer", "orders", False),
        ("seniors", "administer", "orders", False),
        ("seniors", "consume", "public", True),
        ("Alice", "produce", "orders-1", False),
        ("erin", "consume", "group:workers", True),
        ("erin", "describe", "group:workers", True),
        ("erin", "administer", "group:workers", False),
        ("erin", "consume", "group:others", False),
        ("erin", "consume", "workers", False),
        ("carol", "administer", "group:workers", True),
        # A topic name is not a group name.
        ("frank", "consume", "gardens", True),
        ("frank", "consume", "group:workers", False),
        ("frank", "produce", "transaction:app-1", False),
        ("gina", "produce", "transaction:app-1", True),
        ("gina", "produce", "transaction:other", False),
        ("gina", "produce", "app-1", False),
        ("hank", "produce", "transaction:app-1", True),
        ("ivan", "produce", "transaction:app-1", False),
    ],
)
def test_rules_have_documented_meaning(
    subject: str, action: str, topic: str, is_allowed: bool
) -> None:
    assert PolicyEnforcer(POLICY).decide(subject, Action(action), topic) is is_allowed


def test_group_rule_grants_no_produce_right() -> None:
    policy = Policy((Permission("erin", "group:work*", "*"), Permission("erin", "orders", "*")))
    policy = policy.changed([Permission("erin", "transaction:app", "produce")], ())
    assert [*Authorizer(PolicyEnforcer(policy)).topics("erin", Action.PRODUCE)] == ["orders"]


NAMES = st.sampled_from(["a", "b", "c", "d", "r", "s", "*"])
TOPICS = st.sampled_from(["x", "xy", "x*", "*", "z"])
PERMISSIONS = st.builds(Permission, NAMES, TOPICS, st.sampled_from([*Action, "*"]).map(str))
MEMBERSHIPS = st.builds(
    RoleMembership, st.sampled_from(["a", "b", "r"]), st.sampled_from(["s", "t", "r"])
)


@given(st.lists(st.one_of(PERMISSIONS, MEMBERSHIPS), max_size=12), NAMES, TOPICS)
def test_prefiltered_rules_decide_like_all_rules(
    rules: list[Rule], subject: str, topic: str
) -> None:
    policy = Policy(rules)
    if policy.structure_problem or any(getattr(rule, "role", "") == subject for rule in rules):
        return
    everything = enforcer(MODEL, [rule.row for rule in policy.rules])
    decider = PolicyEnforcer(policy)
    for action in Action:
        assert decider.decide(subject, action, topic) is everything.enforce(
            subject, topic, str(action)
        )


def test_empty_policy_allows_all_first_rule_denies() -> None:
    authorizer = Authorizer.open_to_all()
    assert authorizer.is_open
    assert authorizer.is_allowed("", Action.ADMINISTER, "*")
    authorizer.replace(PolicyEnforcer(Policy([Permission("root", "*", "*")])))
    assert not authorizer.is_open
    assert not authorizer.is_allowed("", Action.DESCRIBE, "*")
    assert authorizer.is_allowed("root", Action.ADMINISTER, "*")


def test_unknown_policy_allows_only_node_admins() -> None:
    authorizer = Authorizer(administrators=("root",))
    assert authorizer.is_allowed("root", Action.ADMINISTER, "*")
    with pytest.raises(NoLeader, match="does not know the ACL rules"):
        authorizer.is_allowed("alice", Action.CONSUME, "orders")


def test_cache_is_bounded_and_cleared_on_change() -> None:
    asked = 0

    class Counting(PolicyEnforcer):
        def decide(self, subject: str, action: Action, topic: str) -> bool:
            nonlocal asked
            asked += 1
            return True

    authorizer = Authorizer(Counting(POLICY))
    for _ in range(3):
        authorizer.is_allowed("alice", Action.PRODUCE, "orders-1")
    assert asked == 1
    for number in range(ANSWER_COUNT_MAX + 100):
        authorizer.is_allowed("alice", Action.PRODUCE, f"t{number}")
    assert len(authorizer._answers) == ANSWER_COUNT_MAX
    authorizer.replace(Counting(POLICY))
    assert len(authorizer._answers) == 0


def test_long_names_are_not_kept() -> None:
    authorizer = Authorizer(PolicyEnforcer(POLICY))
    name = "group:" + "x" * 100_000
    reference_count = sys.getrefcount(name)
    assert not authorizer.is_allowed("nobody", Action.CONSUME, name)
    assert sys.getrefcount(name) == reference_count


def test_per_subject_state_is_bounded() -> None:
    decider = PolicyEnforcer(POLICY)
    for number in range(SUBJECT_COUNT_MAX + 10):
        assert not decider.decide(f"s{number}", Action.PRODUCE, "orders-1")
    assert len(decider._by_subject) == SUBJECT_COUNT_MAX


def test_custom_model_is_obeyed() -> None:
    model = MODEL.replace("p = sub, obj, act", "p = sub, obj, act, eft").replace(
        "e = some(where (p.eft == allow))",
        "e = some(where (p.eft == allow)) && !some(where (p.eft == deny))",
    )
    rows = [("p", "*", "*", "consume", "allow"), ("p", "eve", "*", "consume", "deny")]
    decider = ModelEnforcer(model, rows)
    assert decider.decide("alice", Action.CONSUME, "orders")
    assert not decider.decide("eve", Action.CONSUME, "orders")


def test_topic_prefix_of_an_own_model_grants_no_group() -> None:
    rows = [("p", "alice", "gr*", "consume"), ("p", "alice", "group:a*", "consume")]
    decider = ModelEnforcer(MODEL, rows)
    assert decider.decide("alice", Action.CONSUME, "grapes")
    assert decider.decide("alice", Action.CONSUME, "group:apples")
    assert not decider.decide("alice", Action.CONSUME, "group:bills")


def test_topic_prefix_of_an_own_model_grants_no_transactional_id() -> None:
    rows = [("p", "alice", "tr*", "produce"), ("p", "alice", "transaction:a*", "produce")]
    decider = ModelEnforcer(MODEL, rows)
    assert decider.decide("alice", Action.PRODUCE, "trains")
    assert decider.decide("alice", Action.PRODUCE, "transaction:apples")
    assert not decider.decide("alice", Action.PRODUCE, "transaction:bills")


@pytest.mark.parametrize(
    ("model", "rows"),
    [
        ("", []),
        ("[request_definition]\nr = sub", []),
        (MODEL.replace("keyMatch", "nothingLikeThat"), [("p", "a", "b", "c")]),
        (MODEL, [("p", "a", "b")]),
        (MODEL, [("q", "a", "b", "c")]),
        (MODEL, [("p", "a", "b", "c")] * 1001),
    ],
)
def test_invalid_model_or_rows_are_refused(model: str, rows: list[tuple[str, ...]]) -> None:
    with pytest.raises(ConfigurationInvalid, match="--acl-"):
        ModelEnforcer(model, rows)


def test_model_error_denies_and_is_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    model = MODEL.replace("keyMatch(r.obj, p.obj)", '(r.obj == "*" || regexMatch("x", r.obj))')
    decider = ModelEnforcer(model, [("p", "*", "*", "*")])
    assert decider.decide("a", Action.CONSUME, "x")
    for _ in range(3):
        assert not decider.decide("a", Action.CONSUME, "(")
    assert len(caplog.records) == 1


def test_casbin_does_not_retain_queried_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In this model topics have roles, and callers choose the topic names."""
    monkeypatch.setattr(deciding, "QUESTION_COUNT_MAX", 50)
    model = MODEL.replace("g = _, _", "g = _, _\ng2 = _, _").replace(
        "keyMatch(r.obj, p.obj)", "g2(r.obj, p.obj)"
    )
    decider = ModelEnforcer(model, [("p", "*", "bills", "consume"), ("g2", "b1", "bills")])
    names = [f"t{number}" for number in range(500)]
    counts_before = [sys.getrefcount(name) for name in names]
    for name in names:
        assert not decider.decide("alice", Action.CONSUME, name)
        assert decider.decide("alice", Action.CONSUME, "b1")
    gc.collect()
    counts = [sys.getrefcount(name) for name in names]
    kept = [
        name for name, before, now in zip(names, counts_before, counts, strict=True) if now > before
    ]
    assert len(kept) <= 50

"""Kafka's ACLs map exactly to the policy: no change grants or revokes more than was requested."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.security.enforcer import PolicyEnforcer
from distlog.security.policy import (
    ANY,
    Action,
    Denial,
    Permission,
    Policy,
    RoleMembership,
    problem_of,
)
from distlog.server.kafka.steps.acl_view import (
    ALLOW,
    CLUSTER_NAME,
    DENY,
    MEANINGS,
    Acl,
    AclFilter,
    AclOperation,
    AclRefused,
    AclResource,
    AclView,
    Pattern,
)
from tests.support.sample import examples

ALL_OF_IT = AclFilter(AclResource.ANY, None, Pattern.ANY, None, None, AclOperation.ANY, 1)


def topic(operation: AclOperation, name: str = "orders", *, prefixed: bool = False) -> Acl:
    pattern = Pattern.PREFIXED if prefixed else Pattern.LITERAL
    return Acl(AclResource.TOPIC, name, pattern, "User:alice", operation)


def group(operation: AclOperation, name: str = "workers") -> Acl:
    return Acl(AclResource.GROUP, name, Pattern.LITERAL, "User:alice", operation)


def transaction(operation: AclOperation, pattern: Pattern = Pattern.LITERAL) -> Acl:
    return Acl(AclResource.TRANSACTIONAL_ID, "app", pattern, "User:alice", operation)


def cluster(operation: AclOperation) -> Acl:
    return Acl(AclResource.CLUSTER, CLUSTER_NAME, Pattern.LITERAL, "User:alice", operation)


ADMINISTERED = [
    topic(each)
    for each in (
        AclOperation.ALTER,
        AclOperation.ALTER_CONFIGS,
        AclOperation.CREATE,
        AclOperation.DELETE,
    )
]


@pytest.mark.parametrize(
    ("asked", "rules"),
    [
        # kafka-acls --producer, and --consumer.
        (
            [topic(AclOperation.WRITE), topic(AclOperation.DESCRIBE), topic(AclOperation.CREATE)],
            {("orders", "produce"), ("orders", "describe"), ("orders", "create")},
        ),
        (
            [topic(AclOperation.READ, prefixed=True), group(AclOperation.READ)],
            {("orders*", "consume"), ("group:workers", "consume")},
        ),
        (
            [transaction(AclOperation.WRITE, Pattern.PREFIXED), transaction(AclOperation.DESCRIBE)],
            {("transaction:app*", "produce"), ("transaction:app", "describe")},
        ),
        (ADMINISTERED, {("orders", "administer")}),
        ([topic(AclOperation.ALL, "*")], {("topic:*", "*")}),
        ([group(AclOperation.DELETE, "*")], {("group:*", "administer")}),
        ([cluster(AclOperation.ALTER)], {("cluster:*", "administer")}),
        ([topic(AclOperation.DESCRIBE_CONFIGS, "*")], {("topic:*", "describe-configs")}),
        ([cluster(AclOperation.DESCRIBE_CONFIGS)], {("cluster:*", "describe-configs")}),
        ([cluster(AclOperation.IDEMPOTENT_WRITE)], {("cluster:*", "idempotent-write")}),
    ],
)
def test_acls_become_equivalent_rules(asked: list[Acl], rules: set[tuple[str, str]]) -> None:
    view = AclView(Policy())
    found = {view.rule_for(acl, asked) for acl in asked}
    assert found == {Permission("alice", *each) for each in rules}
    again = AclView(Policy(each for each in found if each))
    assert set(again.acls) == set(asked)
    assert [again.rule_for(acl, asked) for acl in asked] == [None] * len(asked)


@pytest.mark.parametrize(
    ("acl", "problem"),
    [
        (
            ADMINISTERED[0],
            r"Alter, AlterConfigs, Create, Delete together.*acl add alice administer",
        ),
        (group(AclOperation.DESCRIBE_CONFIGS), "there are All, Delete"),
        (topic(AclOperation.CLUSTER_ACTION), "there are All, Alter"),
        (topic(AclOperation.READ, "a*"), "stand for others"),
        (topic(AclOperation.READ, ""), "the name is empty"),
        (topic(AclOperation.READ, "a b"), "a topic must be a name"),
        (group(AclOperation.READ, "a*"), "stand for others"),
        (topic(AclOperation.ALL, "group:x"), "a topic must be a name"),
        *(
            (acl._replace(pattern=Pattern.PREFIXED), problem)
            for acl, problem in (
                (topic(AclOperation.ALL, ""), "the name is empty"),
                (group(AclOperation.ALL, ""), "the name is empty"),
                (topic(AclOperation.ALL, "cluster:"), "a topic must be a name"),
                (topic(AclOperation.ALL, "group:"), "a topic must be a name"),
                (topic(AclOperation.ALL, "transaction:"), "a topic must be a name"),
                (topic(AclOperation.ALL, "topic:"), "a topic must be a name"),
            )
        ),
        (cluster(AclOperation.CREATE), "--topic '[*]'"),
        (topic(AclOperation.IDEMPOTENT_WRITE), "no such operation"),
        (
            topic(AclOperation.READ)._replace(resource=AclResource.TRANSACTIONAL_ID),
            "there are All, Write, Describe",
        ),
        (topic(AclOperation.READ)._replace(principal="Group:x"), "User:NAME"),
        (topic(AclOperation.READ)._replace(principal="User:"), "a principal must be"),
        (topic(AclOperation.READ)._replace(principal="User:writers"), "name Role:writers"),
        (topic(AclOperation.READ)._replace(principal="Role:alice"), "there is no role alice"),
        (topic(AclOperation.READ)._replace(pattern=Pattern.MATCH), "literal or prefixed"),
        (topic(AclOperation.READ)._replace(resource=99), "transactional ids and the cluster"),
    ],
)
def test_unsupported_acl_is_refused_with_remedy(acl: Acl, problem: str) -> None:
    view = AclView(Policy([RoleMembership("bob", "writers")]))
    with pytest.raises(AclRefused, match=problem):
        view.rule_for(acl, [acl])


@pytest.mark.parametrize("name", ["topic:x", "group:x", "cluster:"])
def test_group_with_a_colon_keeps_its_name(name: str) -> None:
    acl = group(AclOperation.READ, name)
    rule = AclView(Policy()).rule_for(acl, [acl])
    assert rule is not None
    assert list(AclView(Policy([rule])).acls) == [acl]


def test_removal_keeps_partly_matched_rule() -> None:
    rules = [
        Permission("alice", "orders", "administer"),
        Permission("alice", "orders", "create"),
        Permission("alice", "orders", "consume"),
        Permission("root", "*", "*"),
    ]
    view = AclView(Policy(rules))
    gone, kept = view.removal([topic(AclOperation.CREATE), topic(AclOperation.READ)])
    assert gone == [rules[2]]
    assert list(kept) == [topic(AclOperation.CREATE)]
    assert "`distlog acl remove alice administer orders`" in kept[topic(AclOperation.CREATE)]
    assert view.removal(ADMINISTERED) == (rules[:2], {})
    of_root = ALL_OF_IT._replace(principal="User:root", resource=AclResource.CLUSTER)
    (acl,) = view.matching(of_root)
    gone, kept = view.removal([acl])
    assert (gone, list(kept)) == ([], [acl])
    assert "acl remove root '*' '*'" in kept[acl]


@pytest.mark.parametrize(
    ("wanted", "names"),
    [
        (ALL_OF_IT, {"orders", "or", "*", CLUSTER_NAME}),
        (ALL_OF_IT._replace(resource=AclResource.TOPIC, name="orders"), {"orders"}),
        (
            ALL_OF_IT._replace(resource=AclResource.TOPIC, name="orders", pattern=Pattern.MATCH),
            {"orders", "or", "*"},
        ),
        (ALL_OF_IT._replace(name="or", pattern=Pattern.LITERAL), set()),
        (ALL_OF_IT._replace(pattern=Pattern.PREFIXED), {"or"}),
        (ALL_OF_IT._replace(principal="User:alice"), {"orders"}),
        (ALL_OF_IT._replace(host="10.0.0.1"), set()),
        (ALL_OF_IT._replace(host="*", permission=3), {"orders", "or", "*", CLUSTER_NAME}),
        (ALL_OF_IT._replace(permission=2), set()),
        (ALL_OF_IT._replace(operation=AclOperation.WRITE), {"or"}),
    ],
)
def test_filters_match_kafka_semantics(wanted: AclFilter, names: set[str]) -> None:
    rules = [
        Permission("alice", "orders", "consume"),
        Permission("bob", "or*", "produce"),
        Permission("root", "*", "*"),
    ]
    assert {acl.name for acl in AclView(Policy(rules)).matching(wanted)} == names


# --- Properties of any policy ---------------------------------------------------------------------

SUBJECTS = ("alice", "bob", "writers")
TOPICS = ("orders", "ord*", "topic:*", "group:jobs", "group:j*", "group:*", "cluster:*", "*")
INERT = ("describe-configs", "idempotent-write")
ACTIONS = (ANY, *Action, *INERT)
TEXTS = st.sampled_from(SUBJECTS), st.sampled_from(TOPICS), st.sampled_from(ACTIONS)
RULES = (st.builds(Permission, *TEXTS) | st.builds(Denial, *TEXTS)).filter(
    lambda rule: not problem_of(rule)
)
RESOURCES = {
    "orders": AclResource.TOPIC,
    "others": AclResource.TOPIC,
    "group:jobs": AclResource.GROUP,
    "group:x": AclResource.GROUP,
    ANY: AclResource.CLUSTER,
}


def powers(policy: Policy, subject: str) -> set[tuple[str, str]]:
    decider = PolicyEnforcer(policy)
    return {
        (resource, str(action))
        for resource, kind in RESOURCES.items()
        for action in Action
        if action in MEANINGS[kind] and decider.decide(subject, action, resource)
    }


def test_inert_rules_grant_nothing() -> None:
    rules = [Permission("alice", resource, action) for resource in TOPICS for action in INERT]
    valid = [each for each in rules if not problem_of(each)]
    assert [each.topic for each in valid] == ["orders", "ord*", "topic:*", *["cluster:*"] * 2]
    assert powers(Policy(valid), "alice") == set()
    assert "nobody could change the ACL rules" in Policy(valid).problem


@settings(max_examples=examples(25))
@given(st.lists(RULES, max_size=4))
def test_policy_round_trips_through_acls(rules: list[Permission]) -> None:
    view = AclView(Policy(rules))
    empty = AclView(Policy())
    made = Policy(filter(None, (empty.rule_for(acl, view.acls) for acl in view.acls)))
    for subject in SUBJECTS:
        assert powers(made, subject) == powers(Policy(rules), subject)


@given(st.lists(RULES, min_size=1, max_size=4), st.data())
def test_removal_revokes_only_its_target(rules: list[Permission], data: st.DataObject) -> None:
    view = AclView(Policy(rules))
    meant = data.draw(st.sets(st.sampled_from(list(view.acls))))
    gone, kept = view.removal(meant)
    left = AclView(Policy(rules).changed((), gone))
    assert set(left.acls) == set(view.acls) - (meant - set(kept))
    if kept:
        for subject in SUBJECTS:
            assert powers(Policy(rules).changed((), gone), subject) <= powers(
                Policy(rules), subject
            )


def kafka_allows(acls: list[Acl], resource: str, operation: AclOperation) -> bool:
    """Decide for alice as Kafka documents it: only a permission implies Describe."""
    name = CLUSTER_NAME if resource == ANY else resource.removeprefix("group:")
    wanted = ALL_OF_IT._replace(
        resource=RESOURCES[resource], name=name, pattern=Pattern.MATCH, principal="User:alice"
    )
    found = {(acl.permission, acl.operation) for acl in acls if wanted.fits(acl)}
    allowing = {operation, AclOperation.ALL}
    if found & {(DENY, each) for each in allowing}:
        return False
    if operation == AclOperation.DESCRIBE:
        # Unlike in Kafka, Create implies it too.
        implying = "READ", "WRITE", "DELETE", "ALTER", "CREATE"
        allowing |= {AclOperation[each] for each in implying}
    return bool(found & {(ALLOW, each) for each in allowing})


@given(st.lists(RULES.map(lambda rule: replace(rule, subject="alice")), max_size=6))
def test_rules_decide_as_their_acls_would_in_kafka(rules: list[Permission | Denial]) -> None:
    acls = list(AclView(Policy(rules)).acls)
    expected = {
        (resource, str(action))
        for resource, kind in RESOURCES.items()
        for action in Action
        if action in MEANINGS[kind] and kafka_allows(acls, resource, MEANINGS[kind][action][0])
    }
    assert powers(Policy(rules), "alice") == expected

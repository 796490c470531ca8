"""A denial wins over every permission, under each name of a caller."""

import pytest

from distlog.errors import ConfigurationInvalid, InvalidRequest
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import MODEL, ModelEnforcer, PolicyEnforcer
from distlog.security.policy import Action, Denial, Policy, rule_of
from distlog.security.policy_file import policy_of
from distlog.security.policy_rows import parse_rows

EVERYTHING = "p, *, *, *"
WHOLE = "CN=alice,O=shop"


def policy(*lines: str) -> Policy:
    return policy_of(parse_rows("\n".join(lines).encode(), "--acl-policy", "file"), "file")


def authorizer(*lines: str, administrators: tuple[str, ...] = ()) -> Authorizer:
    return Authorizer(PolicyEnforcer(policy(*lines)), administrators=administrators)


@pytest.mark.parametrize(
    ("pattern", "denied", "resource", "lost"),
    [
        ("pay", "consume", "pay", "consume"),
        ("pay", "describe", "pay", "describe"),
        ("pay", "create", "pay", "create"),
        ("pay", "administer", "pay", "administer create"),
        ("pay", "*", "pay", "produce consume describe administer create"),
        ("pay", "*", "payments", ""),
        ("pay", "*", "group:pay", ""),
        ("pay*", "produce", "payments", "produce"),
        ("pay*", "produce", "pa", ""),
        ("g*", "*", "group:pay", ""),
        ("c*", "*", "*", ""),
        ("group:pay*", "consume", "group:payments", "consume"),
        ("transaction:app", "produce", "transaction:app", "produce"),
        ("schema:com.*", "describe", "schema:com.shop", "describe"),
        ("topic:*", "consume", "pay", "consume"),
        ("topic:*", "*", "group:pay", ""),
        ("topic:*", "*", "*", ""),
        ("cluster:*", "describe", "*", "describe"),
        ("cluster:*", "*", "pay", ""),
        ("*", "consume", "group:pay", "consume"),
        ("*", "describe", "*", "describe"),
        # Workers copy failed jobs there.
        ("pay", "*", "pay.dead", "produce consume describe administer create"),
        ("pay", "describe", "pay.dead", "describe"),
        ("pay", "administer", "pay.dead", "administer"),
        # A worker that must write no jobs still creates the topic, and writes its letters.
        ("pay", "produce", "pay.dead", ""),
        ("pay", "create", "pay.dead", ""),
        ("app.queue.pay", "consume", "app.dead.pay", "consume"),
        ("app.queue.pay", "produce", "app.dead.pay", ""),
        ("app.queue.pay", "produce", "app.queue-p9-days.pay", "produce"),
        ("app.queue.pay", "produce", "app.queue-p9.pay.dead", ""),
        ("app.queue.pay", "administer", "app.queue-hours.pay", "administer"),
        ("app.queue.pay", "consume", "app.queue-p9.pay.dead", "consume"),
        ("app.queue.pay", "consume", "app.dead.pay.dead", "consume"),
        ("app.queue.pay*", "consume", "app.dead.payroll", "consume"),
        ("app.queue.*", "consume", "app.queue-minutes.a.b", "consume"),
        ("app.queue.pay", "*", "app.dead.payroll", ""),
        ("app.queue.pay", "*", "other.dead.pay", ""),
        ("app.queue.pay", "*", "app.queue-mine.pay", ""),
        ("app.queue.pay", "*", "app.-p9.pay", ""),
        ("app.queue-p9.pay", "*", "app.queue.pay", ""),
        ("pay", "consume", "pay.dead.dead", "consume"),
        ("pay", "consume", "pay.deadlines", ""),
        ("pay.dead", "consume", "pay", ""),
        ("group:pay", "consume", "group:pay.dead", ""),
        # A backup needs all topics.
        ("pay", "consume", "topic:*", "consume"),
        ("group:pay", "consume", "topic:*", ""),
    ],
)
def test_denial_takes_exactly_its_actions(pattern, denied, resource, lost):
    rules = authorizer(f"p, alice, {pattern}, deny-{denied}", EVERYTHING, "p, alice, *, *")
    found = {str(each) for each in Action if not rules.is_allowed("alice", each, resource)}
    assert found == set(lost.split())
    assert all(rules.is_allowed("bob", each, resource) for each in Action)


def test_denial_grants_nothing():
    rules = authorizer("p, alice, pay, deny-consume")
    assert not any(rules.is_allowed("alice", each, "pay") for each in Action)
    assert not list(rules.topics("alice", Action.DESCRIBE))


@pytest.mark.parametrize(
    ("lines", "subject", "aliases"),
    [
        (["p, *, pay, deny-consume", "p, alice, pay, consume"], "alice", []),
        (["g, alice, interns", "g, interns, guests", "p, guests, pay, deny-consume"], "alice", []),
        (["g, alice, staff", "p, staff, *, *", "p, alice, pay, deny-consume"], "alice", []),
        # Making a role of a denied name does not free its holder.
        (["g, bob, alice", "p, alice, pay, deny-consume"], "alice", []),
        (["g, bob, alice", "g, alice, guests", "p, guests, pay, deny-consume"], "alice", []),
        (["p, ANONYMOUS, pay, deny-consume"], "", []),
        (["p, oidc-group:a, *, *", "p, oidc-group:b, pay, deny-*"], "oidc:x", ["a", "b"]),
        (["p, oidc-group:a, *, *", "p, oidc:x, pay, deny-consume"], "oidc:x", ["a"]),
        (["g, oidc-group:a, guests", "p, guests, pay, deny-consume"], "oidc:x", ["a"]),
        ([f'p, "{WHOLE}", pay, deny-consume', "p, alice, *, *"], "alice", [WHOLE]),
        ([f'p, "{WHOLE}", *, *', "p, alice, pay, deny-consume"], "alice", [WHOLE]),
        ([f'g, "{WHOLE}", guests', "p, guests, pay, deny-consume"], "alice", [WHOLE]),
    ],
)
def test_denial_wins_under_any_name(lines, subject, aliases):
    names = frozenset(each if each == WHOLE else f"oidc-group:{each}" for each in aliases)
    rules = authorizer(EVERYTHING, *lines)
    # The second answers come from the cache.
    for _ in range(2):
        assert rules.is_allowed(subject, Action.CONSUME, "bills", names)
        assert not rules.is_allowed(subject, Action.CONSUME, "pay", names)
    denial = rules.denial(subject, Action.CONSUME, "pay", names)
    assert isinstance(denial, Denial)
    assert denial in rules.rules_of(subject, names)


def test_permission_for_kafkas_anonymous_user_grants_nothing():
    assert not authorizer("p, ANONYMOUS, *, *").is_allowed("", Action.DESCRIBE, "pay")


@pytest.mark.parametrize(
    ("rule", "sees_names"),
    [
        ("alice, pay, deny-consume", True),
        ("alice, group:g, deny-describe", False),
        (f'"{WHOLE}", pay, deny-*', False),
    ],
)
def test_metrics_name_nothing_for_a_scraper_with_a_hidden_resource(rule, sees_names):
    rules = authorizer(f'p, "{WHOLE}", cluster:*, describe', f"p, {rule}")
    assert rules.may_monitor("alice", frozenset({WHOLE})) == sees_names


def test_administrators_are_above_denials():
    rules = authorizer("p, *, *, deny-*", administrators=("root", "oidc-group:ops", "O=shop"))

    def is_allowed(subject, *aliases):
        return rules.is_allowed(subject, Action.ADMINISTER, "*", frozenset(aliases))

    assert is_allowed("root", "CN=root")
    assert is_allowed("oidc:x", "oidc-group:ops")
    assert rules.denial("root", Action.DESCRIBE, "pay", frozenset()) is None
    assert not is_allowed("alice", "O=shop"), "a part of `--acl-administrators CN=root,O=shop`"


@pytest.mark.parametrize(
    ("lines", "is_valid"),
    [
        (["p, root, *, *", "p, root, cluster:*, deny-administer"], False),
        (["p, root, *, *", "p, *, *, deny-*"], False),
        (["p, ops, *, *", "g, root, ops", "p, root, *, deny-administer"], False),
        (["p, root, *, *", "g, root, guests", "p, guests, cluster:*, deny-*"], False),
        (["p, root, *, deny-administer"], False),
        (["p, ops, *, *", "g, root, ops", "g, bob, ops", "p, root, *, deny-*"], True),
        ([EVERYTHING, "p, bob, *, deny-*"], True),
        (["p, root, *, *", "p, *, topic:*, deny-*", "p, *, *, deny-describe"], True),
    ],
)
def test_somebody_must_stay_able_to_change_the_rules(lines, is_valid):
    problem = policy(*lines).problem
    assert not problem if is_valid else problem.startswith("nobody could change the ACL rules")


@pytest.mark.parametrize(
    ("topic", "action"),
    [
        ("pay", "deny-"),
        ("pay", "deny-read"),
        ("pay", "deny-deny-consume"),
        ("pay", "deny-describe-configs"),
        ("cluster:*", "deny-idempotent-write"),
        ("group:g", "deny-produce"),
        ("p*y", "deny-consume"),
    ],
)
def test_denial_that_would_stop_nothing_is_refused(topic, action):
    with pytest.raises(InvalidRequest):
        rule_of(("p", "alice", topic, action))


def test_casbins_form_of_a_denial_is_refused_with_ours():
    with pytest.raises(ConfigurationInvalid, match="deny-ACTION"):
        policy("p, alice, pay, consume, deny")


def test_own_model_cannot_take_a_denial_for_a_permission():
    with pytest.raises(ConfigurationInvalid, match="take for a permission"):
        ModelEnforcer(MODEL, [("p", "alice", "pay", "deny-consume")])

"""The rules of a policy: their values, and the checks of single rules and of whole policies.

A Permission lets a subject or a role do an action to the resources that fit a pattern:

    topics                            p, alice, orders-*, produce
    consumer groups                   p, alice, group:work*, consume
    transactional ids                 p, alice, transaction:app-*, produce
    subjects of the schema registry   p, alice, schema:com.shop.*, produce
    the cluster                       p, alice, cluster:*, administer

A RoleMembership gives a subject or a role all permissions of another role: `g, alice, writers`.

Without rules, everybody may do everything.
With at least one rule, everything that no rule allows is denied.
The limits here are part of the replicated format, because all nodes must accept the same policies.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from distlog.errors import InvalidRequest
from distlog.security.subject import SUBJECT_RULE, TOKEN_GROUP, is_subject

RULE_COUNT_MAX = 1000
# How many levels of roles are allowed.  Casbin itself follows ten.
ROLE_DEPTH_MAX = 8
# As a subject, ANY means everybody, even without a certificate.  As a topic, it means all resources
# of all kinds.  As an action, it means all actions.
ANY = "*"
# A topic name in the replicated format.  A pattern may end with an asterisk.
TOPIC_PATTERN = re.compile(r"[A-Za-z0-9._-]{1,249}\*?|\*")
# The prefix of a consumer group in place of a topic.  Topic names have no colon.
GROUP = "group:"
# The prefix of a Kafka transactional id.  Whoever may use an id can fence its owner.
TRANSACTION = "transaction:"
# The prefix of a subject of the schema registry that belongs to no topic.
SCHEMA = "schema:"
TOPIC_SUBJECT = re.compile(r"([A-Za-z0-9._-]{1,249})-(?:key|value)")
# The kinds of resources whose names clients choose freely, each with its noun.
NAMED_KINDS = {GROUP: "group", TRANSACTION: "transactional id", SCHEMA: "schema subject"}
# All topics.  Likewise, all groups are `group:*`, and all transactional ids are `transaction:*`.
TOPICS = "topic:*"
CLUSTER = "cluster:*"


class Action(StrEnum):
    """An action on a topic, a consumer group, a transactional id or the cluster."""

    PRODUCE = "produce"
    CONSUME = "consume"
    DESCRIBE = "describe"
    # Includes CREATE.
    ADMINISTER = "administer"
    CREATE = "create"


# These actions grant nothing.  They exist so that Kafka's tools read back the ACLs that they wrote.
DESCRIBE_CONFIGS = "describe-configs"
IDEMPOTENT_WRITE = "idempotent-write"


@dataclass(frozen=True, slots=True, order=True)
class Permission:
    """Allows `subject`, which may be a role, to do `action` to all resources that fit `topic`."""

    subject: str
    topic: str
    action: str

    @property
    def row(self) -> tuple[str, ...]:
        return ("p", self.subject, self.topic, self.action)

    @property
    def is_inert(self) -> bool:
        """Whether the rule grants nothing, not even `describe`."""
        return self.action in (DESCRIBE_CONFIGS, IDEMPOTENT_WRITE)


@dataclass(frozen=True, slots=True, order=True)
class RoleMembership:
    """Gives `subject`, which may be a role, all permissions of `role`."""

    subject: str
    role: str

    @property
    def row(self) -> tuple[str, ...]:
        return ("g", self.subject, self.role)


Rule = Permission | RoleMembership


def topic_resource(name: str) -> str:
    """Return the resource for a topic that a client names.

    A name that looks like a group or the cluster gets the prefix `topic:`, so it stays a topic.
    """
    return TOPICS[:-1] + name if name == ANY or ":" in name else name


def group_resource(name: str) -> str:
    """Return the resource for a consumer group, to use in place of a topic."""
    return GROUP + name


def transaction_resource(transactional_id: str) -> str:
    """Return the resource for a transactional id, to use in place of a topic."""
    return TRANSACTION + transactional_id


def schema_resource(schema_subject: str) -> str:
    """Return the resource for a subject of the schema registry.

    `orders-key` and `orders-value` follow the topic `orders`.
    """
    found = TOPIC_SUBJECT.fullmatch(schema_subject)
    return found[1] if found else SCHEMA + schema_subject


def named_kind(resource: str) -> str:
    """Return one of NAMED_KINDS if the resource is of that kind, else ""."""
    return next((kind for kind in NAMED_KINDS if resource.startswith(kind)), "")


def rule_of(row: Iterable[str]) -> Rule:
    """Return the rule in a row of a policy file.

    Raises InvalidRequest, which names the problem.
    """
    kind, *values = row
    if kind == "p" and len(values) == 3:
        rule: Rule = Permission(*values)
    elif kind == "g" and len(values) == 2:
        rule = RoleMembership(*values)
    else:
        problem = "a rule is `p, subject, topic, action` or `g, subject, role`"
        raise InvalidRequest(field="rule", problem=problem)
    if problem := problem_of(rule):
        raise InvalidRequest(field="rule", problem=problem)
    return rule


def problem_of(rule: Rule) -> str:
    """Return what is wrong with a rule by itself, "" if nothing is."""
    if not is_subject(rule.subject):
        return f"a subject must be {SUBJECT_RULE}"
    if isinstance(rule, RoleMembership):
        if not is_subject(rule.role):
            return f"a role must be {SUBJECT_RULE}"
        if ANY in (rule.subject, rule.role):
            return (
                "everybody (*) cannot be a role, or a member of one: give * the permission itself"
            )
        return ""
    if rule.is_inert:
        return _problem_of_inert(rule)
    if kind := named_kind(rule.topic):
        name = rule.topic.removeprefix(kind)
        if not is_subject(name) or ANY in name[:-1]:
            return (
                f"a {NAMED_KINDS[kind]} must be {kind} followed by its name, or by a prefix and *: "
                f"{SUBJECT_RULE}"
            )
        if kind == TRANSACTION and rule.action not in (Action.PRODUCE, Action.DESCRIBE, ANY):
            return f"only {Action.PRODUCE} and {Action.DESCRIBE} apply to transactional ids"
        if kind == GROUP and rule.action in (Action.PRODUCE, Action.CREATE):
            return (
                f"this action does not apply to groups: allow {Action.CONSUME}, {Action.DESCRIBE} "
                f"or {Action.ADMINISTER}"
            )
        if kind == SCHEMA and rule.action in (Action.CONSUME, Action.CREATE):
            return (
                f"this action does not apply to schemas: allow {Action.DESCRIBE}, {Action.PRODUCE} "
                f"or {Action.ADMINISTER}"
            )
        if kind == SCHEMA and (found := TOPIC_SUBJECT.fullmatch(name)):
            return f"the subject {name} follows the rules of its topic: name {found[1]} instead"
    elif rule.topic == CLUSTER:
        if rule.action not in (Action.DESCRIBE, Action.ADMINISTER, ANY):
            return f"only {Action.DESCRIBE} and {Action.ADMINISTER} apply to the cluster"
    elif rule.topic != TOPICS and not TOPIC_PATTERN.fullmatch(rule.topic):
        return (
            f"a topic must be a name, a prefix followed by *, or * for everything; {TOPICS} means "
            f"all topics, {GROUP}NAME a consumer group, {TRANSACTION}ID a transactional id, "
            f"{SCHEMA}NAME a schema subject, and {CLUSTER} the cluster"
        )
    if rule.action != ANY and rule.action not in tuple(Action):
        return f"an action must be one of {', '.join(Action)}, or * for all of them"
    return ""


def _problem_of_inert(rule: Permission) -> str:
    if rule.topic == CLUSTER:
        return ""
    if rule.action == IDEMPOTENT_WRITE:
        return f"{IDEMPOTENT_WRITE} applies only to {CLUSTER}"
    if rule.topic == TOPICS or (rule.topic != ANY and TOPIC_PATTERN.fullmatch(rule.topic)):
        return ""
    return f"{DESCRIBE_CONFIGS} applies only to a topic, a prefix of topics, {TOPICS} or {CLUSTER}"


class Policy:
    """The rules in the order in which they were added, without duplicates.  Immutable."""

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self.rules: tuple[Rule, ...] = tuple(dict.fromkeys(rules))
        # Computed on first use, because many policies are only passed on.
        self._permissions: dict[str, list[Permission]] | None = None
        self._memberships: dict[str, list[RoleMembership]] = {}
        self._roles: frozenset[str] = frozenset()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Policy) and self.rules == other.rules

    def __hash__(self) -> int:
        return hash(self.rules)

    def __len__(self) -> int:
        return len(self.rules)

    def changed(self, added: Iterable[Rule], removed: Iterable[Rule]) -> Policy:
        """Return the policy after adding and then removing rules.

        Existing rules are not added again, and missing ones are ignored.
        """
        gone = set(removed)
        return Policy(rule for rule in (*self.rules, *added) if rule not in gone)

    @property
    def problem(self) -> str:
        """Return why these rules are invalid as a replicated policy, or "".

        A replicated policy must let somebody change it.
        """
        if problem := self.structure_problem:
            return problem
        if self.rules and not any(map(_is_for_administrators, self.rules)):
            return (
                f"nobody could change the rules any more: first let somebody administer {ANY} or "
                f"{CLUSTER}, for example with `distlog acl add NAME '*' '{ANY}'`"
            )
        return ""

    @property
    def structure_problem(self) -> str:
        """Return a problem if there are too many rules or levels of roles, otherwise ""."""
        if len(self.rules) > RULE_COUNT_MAX:
            return (
                f"there would be {len(self.rules)} rules, but the limit is {RULE_COUNT_MAX}: use "
                "roles and patterns"
            )
        if self._is_too_deep():
            return f"roles would be nested more than {ROLE_DEPTH_MAX} deep, or in a circle"
        return ""

    def _is_too_deep(self) -> bool:
        roles_of: dict[str, list[str]] = {}
        for rule in self.rules:
            if isinstance(rule, RoleMembership):
                roles_of.setdefault(rule.subject, []).append(rule.role)
        reached = set(roles_of)
        for _ in range(ROLE_DEPTH_MAX):
            reached = {role for subject in reached for role in roles_of.get(subject, ())}
        return bool(reached & roles_of.keys())

    # --- The rules of one subject ----------------------------------------------------------------

    def concerning(self, subject: str) -> Policy:
        """Return the rules that concern a subject: its own, its roles', and those for everybody.

        A subject with the name of a role gets only the rules for everybody, so that a certificate
        with that name does not grant the role.  Token groups are exempt: such a group may be a role
        and still gets its rules.
        """
        self._index_by_subject()
        names = [subject, ANY]
        rules = list[Rule]()
        if subject in self._roles and not subject.startswith(TOKEN_GROUP):
            names = [ANY]
        known = set(names)
        # The list grows while the loop finds further roles.
        for name in names:
            rules += (self._permissions or {}).get(name, ())
            for membership in self._memberships.get(name, ()):
                rules.append(membership)
                if membership.role not in known:
                    known.add(membership.role)
                    names.append(membership.role)
        return Policy(rules)

    def _index_by_subject(self) -> None:
        if self._permissions is not None:
            return
        self._permissions = {}
        for rule in self.rules:
            if isinstance(rule, Permission):
                self._permissions.setdefault(rule.subject, []).append(rule)
            else:
                self._memberships.setdefault(rule.subject, []).append(rule)
        self._roles = frozenset(r.role for r in self.rules if isinstance(r, RoleMembership))


NO_POLICY = Policy()


def _is_for_administrators(rule: Rule) -> bool:
    # If the subject is a role, it has a member, because a role without members does not exist.
    return (
        isinstance(rule, Permission)
        and rule.topic in (ANY, CLUSTER)
        and rule.action in (Action.ADMINISTER, ANY)
    )

"""The rules of a policy: their values, and the checks of single rules and of whole policies.

A Permission lets a subject or a role do an action to the resources that fit a pattern:

    topics                            p, alice, orders-*, produce
    consumer groups                   p, alice, group:work*, consume
    transactional ids                 p, alice, transaction:app-*, produce
    subjects of the schema registry   p, alice, schema:com.shop.*, produce
    the cluster                       p, alice, cluster:*, administer

A Denial forbids an action, and wins over every permission: `p, intern, salaries, deny-consume`.
In rows and messages it differs only by its action, so a program that knows no denials copies one
unchanged, and never takes it for a permission.

A RoleMembership gives a subject or a role all rules of another role: `g, alice, writers`.

Without rules, everybody may do everything.
With at least one rule, everything that no rule allows is denied.
The limits here are part of the replicated format, because all nodes must accept the same policies.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from distlog.base.derived_topics import Origin, origins_of
from distlog.errors import InvalidRequest
from distlog.security.subject import (
    ANONYMOUS,
    KAFKA_NO_LOGIN,
    SUBJECT_RULE,
    TOKEN_GROUP,
    is_subject,
)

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
TOPIC = "topic:"
TOPICS = TOPIC + ANY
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
INERT_ACTIONS = (DESCRIBE_CONFIGS, IDEMPOTENT_WRITE)
# The prefix of a denial's action in a row.
DENY = "deny-"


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
        return self.action in INERT_ACTIONS


@dataclass(frozen=True, slots=True, order=True)
class Denial:
    """Forbids `subject`, which may be a role, to do `action` to all resources that fit `topic`."""

    subject: str
    topic: str
    action: str

    @property
    def row(self) -> tuple[str, ...]:
        return ("p", self.subject, self.topic, DENY + self.action)

    def forbids(self, action: Action, resource: str) -> bool:
        """Tell whether the denial covers an action on a resource.

        As in Kafka, a denial does not include `describe`.  It covers TOPICS if it covers any topic.
        The denial of a topic also covers the topics that distlog derives from it.
        """
        includes_it = action is Action.CREATE and self.action == Action.ADMINISTER
        if self.action not in (action, ANY) and not includes_it:
            return False
        if self.topic == ANY:
            return True
        pattern = qualified(self.topic)
        if resource == TOPICS:
            return pattern.startswith(TOPIC)
        name = qualified(resource)
        if _fits(pattern, name):
            return True
        if not name.startswith(TOPIC):
            return False
        return any(
            _fits(pattern, TOPIC + origin.topic) and self._extends_from(origin, action)
            for origin in origins_of(name.removeprefix(TOPIC))
        )

    def _extends_from(self, origin: Origin, action: Action) -> bool:
        """Tell whether the denial of an action on a topic holds for a derived topic too.

        Workers and senders create derived topics, and workers write dead letters, without needing
        these actions on the origin.  So only the denial of all actions stops that.
        """
        writes_letters = action is Action.PRODUCE and origin.by_dead_letters
        return self.action == ANY or not (writes_letters or action is Action.CREATE)


def _fits(pattern: str, name: str) -> bool:
    return name.startswith(pattern[:-1]) if pattern.endswith(ANY) else name == pattern


@dataclass(frozen=True, slots=True, order=True)
class RoleMembership:
    """Gives `subject`, which may be a role, all permissions and denials of `role`."""

    subject: str
    role: str

    @property
    def row(self) -> tuple[str, ...]:
        return ("g", self.subject, self.role)


Rule = Permission | Denial | RoleMembership


def topic_resource(name: str) -> str:
    """Return the resource for a topic that a client names.

    A name that looks like a group or the cluster gets the prefix `topic:`, so it stays a topic.
    """
    return TOPIC + name if name == ANY or ":" in name else name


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


def qualified(resource: str) -> str:
    """Return a resource with the prefix of its kind, so that no pattern fits another kind.

    As in questions, ANY means the cluster.
    """
    if resource in (ANY, CLUSTER):
        return CLUSTER
    return resource if named_kind(resource) else TOPIC + resource.removeprefix(TOPIC)


def rule_of(row: Iterable[str]) -> Rule:
    """Return the rule in a row of a policy file.

    Raises InvalidRequest, which names the problem.
    """
    kind, *values = row
    if kind == "p" and len(values) == 3:
        subject, topic, action = values
        rule_class = Denial if action.startswith(DENY) else Permission
        rule: Rule = rule_class(subject, topic, action.removeprefix(DENY))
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
        return f"a principal must be {SUBJECT_RULE}"
    if isinstance(rule, RoleMembership):
        if not is_subject(rule.role):
            return f"a role must be {SUBJECT_RULE}"
        if ANY in (rule.subject, rule.role):
            return (
                "everybody (*) cannot be a role, or a member of one: give * the permission itself"
            )
        return ""
    if rule.action in INERT_ACTIONS:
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
            return (
                f"the schema subject {name} follows the ACL rules of its topic: specify {found[1]} "
                "instead"
            )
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


def _problem_of_inert(rule: Permission | Denial) -> str:
    if isinstance(rule, Denial):
        wider = Action.DESCRIBE if rule.action == DESCRIBE_CONFIGS else Action.PRODUCE
        return f"no call needs {rule.action}, so its denial would stop nothing: deny {wider}"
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
        self._by_subject: dict[str, list[Rule]] | None = None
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
                f"nobody could change the ACL rules any more: first let somebody administer {ANY} "
                f"or {CLUSTER}, for example with `distlog acl add NAME '*' '{ANY}'`"
            )
        if self._denies_all_administrators():
            return (
                "nobody could change the ACL rules any more, because deny rules win: first let a "
                f"principal that no deny rule matches administer {ANY} or {CLUSTER}"
            )
        return ""

    def _denies_all_administrators(self) -> bool:
        if not any(map(_is_against_administrators, self.rules)):
            return False
        for subject in dict.fromkeys(rule.subject for rule in self.rules):
            rules = self.concerning(subject).rules
            is_denied = any(map(_is_against_administrators, rules))
            if not is_denied and any(map(_is_for_administrators, rules)):
                return False
        return True

    @property
    def structure_problem(self) -> str:
        """Return a problem if there are too many rules or levels of roles, otherwise ""."""
        if len(self.rules) > RULE_COUNT_MAX:
            return (
                f"there would be {len(self.rules)} ACL rules, but the limit is {RULE_COUNT_MAX}: "
                "use roles and patterns"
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

        A subject with the name of a role gets only the permissions for everybody, so that a
        certificate with that name does not grant the role.  It keeps the denials, or a new role
        could free it of them.  Token groups are exempt: such a group may be a role and still gets
        its rules.
        """
        rules = self._reached_from(KAFKA_NO_LOGIN if subject == ANONYMOUS else subject)
        is_role = subject in self._roles and not subject.startswith(TOKEN_GROUP)
        if is_role or subject == ANONYMOUS:
            return Policy(each for each in rules if isinstance(each, Denial) or each.subject == ANY)
        return Policy(rules)

    def _reached_from(self, subject: str) -> list[Rule]:
        if self._by_subject is None:
            self._by_subject = {}
            for rule in self.rules:
                self._by_subject.setdefault(rule.subject, []).append(rule)
            self._roles = frozenset(r.role for r in self.rules if isinstance(r, RoleMembership))
        names = [subject, ANY]
        known = set(names)
        rules = list[Rule]()
        # The list grows while the loop finds further roles.
        for name in names:
            for rule in self._by_subject.get(name, ()):
                rules.append(rule)
                if isinstance(rule, RoleMembership) and rule.role not in known:
                    known.add(rule.role)
                    names.append(rule.role)
        return rules


NO_POLICY = Policy()


def _is_for_administrators(rule: Rule) -> bool:
    # If the subject is a role, it has a member, because a role without members does not exist.
    return (
        isinstance(rule, Permission)
        and rule.topic in (ANY, CLUSTER)
        and rule.action in (Action.ADMINISTER, ANY)
    )


def _is_against_administrators(rule: Rule) -> bool:
    return isinstance(rule, Denial) and rule.forbids(Action.ADMINISTER, CLUSTER)

"""Converts the rules of the policy to Kafka's ACLs, and back.  Pure functions.

    p, alice, orders-*, produce    User:alice may Write to topics that begin with orders-
    p, admin, *, *                 User:admin may do All to every topic, group and transactional
                                   id, and to the cluster
    p, writers, bills, administer  Role:writers may Alter, AlterConfigs, Create and Delete the
                                   topic bills
    p, bob, bills, deny-consume    User:bob is denied Read of the topic bills

One rule stands for one or more ACLs.  A rule is added only if each of its ACLs is requested or
exists already.  A rule is removed only if the client removes all of its ACLs.  So no subject gains
or loses more than the client asked for.  If a client asks for a finer permission than the policy
can express, the error says what to do instead.
"""

from collections.abc import Collection, Iterator, Sequence
from enum import IntEnum
from shlex import quote
from typing import NamedTuple

from distlog.security.policy import (
    ANY,
    CLUSTER,
    DESCRIBE_CONFIGS,
    GROUP,
    IDEMPOTENT_WRITE,
    SCHEMA,
    TOPIC,
    TOPIC_PATTERN,
    TOPICS,
    TRANSACTION,
    Action,
    Denial,
    Permission,
    Policy,
    RoleMembership,
    named_kind,
    problem_of,
)


class AclResource(IntEnum):
    ANY = 1
    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    DELEGATION_TOKEN = 6
    USER = 7


class Pattern(IntEnum):
    """How the name in an ACL or a filter matches."""

    ANY = 1
    MATCH = 2
    LITERAL = 3
    PREFIXED = 4


class AclOperation(IntEnum):
    ANY = 1
    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12
    CREATE_TOKENS = 13
    DESCRIBE_TOKENS = 14
    TWO_PHASE_COMMIT = 15

    @property
    def text(self) -> str:
        return _name_of(AclOperation, self)


DENY = 2
ALLOW = 3
ANY_PERMISSION = 1
EVERY_HOST = "*"
CLUSTER_NAME = "kafka-cluster"
USER = "User:"
ROLE = "Role:"
# The operations for each action, the widest action first.  Every permission includes Describe,
# except for the inert actions, which grant nothing.
MEANINGS: dict[int, dict[str, tuple[AclOperation, ...]]] = {
    AclResource.TOPIC: {
        ANY: (AclOperation.ALL,),
        Action.ADMINISTER: (
            AclOperation.ALTER,
            AclOperation.ALTER_CONFIGS,
            AclOperation.CREATE,
            AclOperation.DELETE,
        ),
        Action.PRODUCE: (AclOperation.WRITE,),
        Action.CONSUME: (AclOperation.READ,),
        Action.CREATE: (AclOperation.CREATE,),
        Action.DESCRIBE: (AclOperation.DESCRIBE,),
        DESCRIBE_CONFIGS: (AclOperation.DESCRIBE_CONFIGS,),
    },
    AclResource.GROUP: {
        ANY: (AclOperation.ALL,),
        Action.ADMINISTER: (AclOperation.DELETE,),
        Action.CONSUME: (AclOperation.READ,),
        Action.DESCRIBE: (AclOperation.DESCRIBE,),
    },
    AclResource.TRANSACTIONAL_ID: {
        ANY: (AclOperation.ALL,),
        Action.PRODUCE: (AclOperation.WRITE,),
        Action.DESCRIBE: (AclOperation.DESCRIBE,),
    },
    AclResource.CLUSTER: {
        ANY: (AclOperation.ALL,),
        # A subject that may alter the cluster can give itself every other permission.
        Action.ADMINISTER: (AclOperation.ALTER,),
        Action.DESCRIBE: (AclOperation.DESCRIBE,),
        DESCRIBE_CONFIGS: (AclOperation.DESCRIBE_CONFIGS,),
        IDEMPOTENT_WRITE: (AclOperation.IDEMPOTENT_WRITE,),
    },
}
NAMED_RESOURCES = {GROUP: AclResource.GROUP, TRANSACTION: AclResource.TRANSACTIONAL_ID}
# What to do instead of naming operations that no rule has.
INSTEAD = {
    (AclResource.CLUSTER, AclOperation.CREATE): (
        "name Create on the topics, all of them being --topic '*'"
    ),
    (AclResource.CLUSTER, AclOperation.ALTER_CONFIGS): "name Alter, which includes it",
}
DENIAL_STAYS = "this denial stays, because another ACL of the request cannot be removed"


class Acl(NamedTuple):
    """A permission or a denial, in Kafka's terms."""

    resource: int
    name: str
    pattern: int
    principal: str
    operation: int
    permission: int = ALLOW
    # No rule is for a single host.
    host: str = EVERY_HOST

    @property
    def text(self) -> str:
        """Describe the ACL, as in `Deny User:bob Read on Topic bills* from 10.0.0.1`."""
        effect = "Deny" if self.permission == DENY else "Allow"
        operation = _name_of(AclOperation, self.operation)
        name = self.name + ANY if self.pattern == Pattern.PREFIXED else self.name
        resource = f"{_name_of(AclResource, self.resource)} {name}"
        origin = "" if self.host == EVERY_HOST else f" from {self.host}"
        return f"{effect} {self.principal} {operation} on {resource}{origin}"


def _name_of(kind: type[IntEnum], number: int) -> str:
    """Return the name that Kafka's tools use, such as AlterConfigs."""
    name = next((each.name for each in kind if each == number), "unknown")
    return name.title().replace("_", "")


class AclFilter(NamedTuple):
    """Matches ACLs; None and ANY match every value."""

    resource: int
    name: str | None
    pattern: int
    principal: str | None
    host: str | None
    operation: int
    permission: int

    def fits(self, acl: Acl) -> bool:
        return (
            self.resource in (AclResource.ANY, acl.resource)
            and self._fits_name(acl)
            and self.principal in (None, acl.principal)
            and self.host in (None, EVERY_HOST)
            and self.operation in (AclOperation.ANY, acl.operation)
            and self.permission in (ANY_PERMISSION, acl.permission)
        )

    def _fits_name(self, acl: Acl) -> bool:
        if self.pattern not in (Pattern.ANY, Pattern.MATCH, acl.pattern):
            return False
        if self.name in (None, acl.name):
            return True
        if self.pattern != Pattern.MATCH or self.name is None:
            return False
        is_prefix = acl.pattern == Pattern.PREFIXED and self.name.startswith(acl.name)
        return is_prefix or (acl.pattern == Pattern.LITERAL and acl.name == ANY)


class AclRefused(Exception):
    """The policy cannot express this ACL, or cannot remove it alone."""


class AclView:
    """A policy as ACLs.  Role memberships have no ACLs."""

    def __init__(self, policy: Policy) -> None:
        self._roles = {rule.role for rule in policy.rules if isinstance(rule, RoleMembership)}
        # The ACLs of each rule, in the order of the rules.
        self._shown = {
            rule: tuple(self._acls_of(rule))
            for rule in policy.rules
            if not isinstance(rule, RoleMembership)
        }
        # Without duplicates: several rules may have the same ACL.
        self.acls = dict.fromkeys(acl for acls in self._shown.values() for acl in acls)

    def _acls_of(self, rule: Permission | Denial) -> Iterator[Acl]:
        permission = DENY if isinstance(rule, Denial) else ALLOW
        # A resource may lack the rule's action, as a group lacks `produce`.  A permission for all
        # resources then only lets its subject describe that resource, and a denial does nothing.
        implied = (AclOperation.DESCRIBE,) if permission == ALLOW else ()
        principal = (ROLE if rule.subject in self._roles else USER) + rule.subject
        for resource, name, pattern in _kafka_resources(rule.topic):
            for operation in MEANINGS[resource].get(rule.action, implied):
                yield Acl(resource, name, pattern, principal, operation, permission)

    def matching(self, wanted: AclFilter) -> list[Acl]:
        return [acl for acl in self.acls if wanted.fits(acl)]

    def addition(self, asked: Sequence[Acl]) -> tuple[list[Permission | Denial], dict[Acl, str]]:
        """Return the rules to add for these ACLs, and the reason for each ACL that is refused."""
        distinct = dict.fromkeys(asked)
        rules: dict[Permission | Denial, None] = {}
        refused: dict[Acl, str] = {}
        for acl in distinct:
            try:
                if rule := self.rule_for(acl, distinct):
                    rules[rule] = None
            except AclRefused as error:
                refused[acl] = str(error)
        return list(rules), refused

    def rule_for(self, acl: Acl, asked: Collection[Acl]) -> Permission | Denial | None:
        """Return the rule to add for an ACL; None: the ACL exists already.

        Args:
            asked: All ACLs that the client asks for in the same request.

        Raises:
            AclRefused: No rule expresses the ACL.
        """
        if acl in self.acls:
            return None
        if acl.permission not in (ALLOW, DENY):
            raise AclRefused("an ACL allows or denies")
        if acl.host != EVERY_HOST:
            raise AclRefused(f"rules are for every host: leave the host out, or say {EVERY_HOST}")
        if acl.resource not in MEANINGS:
            raise AclRefused("there are ACLs for topics, groups, transactional ids and the cluster")
        subject = self._subject_of(acl.principal)
        topic = _topic_of(acl)
        rule_class = Denial if acl.permission == DENY else Permission
        finer: Permission | Denial | None = None
        for action, operations in MEANINGS[acl.resource].items():
            if acl.operation not in operations:
                continue
            rule = rule_class(subject, topic, str(action))
            if problem := problem_of(rule):
                raise AclRefused(problem)
            others = (acl._replace(operation=each) for each in operations)
            if all(each in asked or each in self.acls for each in others):
                return rule
            finer = finer or rule
        if finer is None:
            raise AclRefused(_instead(acl))
        verb = "denies" if acl.permission == DENY else "grants"
        together = ", ".join(each.text for each in MEANINGS[acl.resource][finer.action])
        remedy = f"name all of them, or type {command('add', finer)}"
        problem = f"the policy {verb} {together} together: {remedy}"
        raise AclRefused(problem)

    def _subject_of(self, principal: str) -> str:
        """Return the subject of a rule.  Raises AclRefused."""
        kind, separator, name = principal.partition(":")
        kind += separator
        if kind not in (USER, ROLE):
            raise AclRefused(f"a principal is {USER}NAME, or {ROLE}NAME for a role")
        if kind == USER and name in self._roles:
            problem = f"{name} is a role, so this would be for all its members: name {ROLE}{name}"
            raise AclRefused(problem)
        if kind == ROLE and name not in self._roles:
            problem = (
                f"there is no role {name}: make one with "
                f"`distlog acl add NAME --role {quote(name)}`"
            )
            raise AclRefused(problem)
        return name

    def removal(self, meant: Collection[Acl]) -> tuple[list[Permission | Denial], dict[Acl, str]]:
        """Return the rules to remove for these ACLs, and the reason for each ACL that must stay.

        If any ACL must stay, so do all denials: a request that fails must not widen access.
        """
        found = {rule: [acl for acl in acls if acl in meant] for rule, acls in self._shown.items()}
        kept: dict[Acl, str] = {}
        staying = [rule for rule, acls in found.items() if 0 < len(acls) < len(self._shown[rule])]
        while staying:
            rule = staying.pop()
            problem = (
                f"this is a part of a larger ACL rule: type {command('remove', rule)}, then add "
                "what is to stay"
            )
            new = {acl for acl in found.pop(rule, ()) if acl not in kept}
            kept |= dict.fromkeys(new, problem)
            # An ACL that stays keeps every other rule with that ACL, and so all ACLs of that rule.
            staying += [other for other, acls in found.items() if not new.isdisjoint(acls)]
        rules = [rule for rule, acls in found.items() if acls]
        if kept:
            denials = [acl for acl in meant if acl.permission == DENY]
            kept = dict.fromkeys(denials, DENIAL_STAYS) | kept
            rules = [rule for rule in rules if not isinstance(rule, Denial)]
        return rules, kept


def _kafka_resources(topic: str) -> Iterator[tuple[AclResource, str, Pattern]]:
    """Yield the Kafka resources for the resource of a rule.  Kafka has none for schemas."""
    if topic == ANY:
        for each in (TOPICS, GROUP + ANY, CLUSTER, TRANSACTION + ANY):
            yield from _kafka_resources(each)
    elif topic == CLUSTER:
        yield AclResource.CLUSTER, CLUSTER_NAME, Pattern.LITERAL
    elif (kind := named_kind(topic)) != SCHEMA:
        resource = NAMED_RESOURCES.get(kind, AclResource.TOPIC)
        name = topic.removeprefix(kind or TOPIC)
        if name != ANY and name.endswith(ANY):
            yield resource, name[:-1], Pattern.PREFIXED
        else:
            yield resource, name, Pattern.LITERAL


def _topic_of(acl: Acl) -> str:
    """Return the resource of the rule for an ACL.  Raises AclRefused."""
    if acl.resource == AclResource.CLUSTER:
        if acl.name != CLUSTER_NAME or acl.pattern != Pattern.LITERAL:
            raise AclRefused(f"the cluster is called {CLUSTER_NAME}")
        return CLUSTER
    if acl.pattern not in (Pattern.LITERAL, Pattern.PREFIXED):
        raise AclRefused("a name is literal or prefixed")
    if not acl.name:
        raise AclRefused(f"the name is empty: the literal name {ANY} means all of a kind")
    is_every = acl.pattern == Pattern.LITERAL and acl.name == ANY
    if ANY in acl.name and not is_every:
        raise AclRefused(f"a name with a {ANY} in it would stand for others, too")
    name = acl.name + ANY if acl.pattern == Pattern.PREFIXED else acl.name
    for kind, resource in NAMED_RESOURCES.items():
        if acl.resource == resource:
            return kind + name
    if not TOPIC_PATTERN.fullmatch(name):
        # With a colon, the rule would be for another kind of resource.
        raise AclRefused("a topic must be a name of 1 to 249 of the characters A-Z a-z 0-9 . _ -")
    return TOPICS if is_every else name


def _instead(acl: Acl) -> str:
    """Return what to do instead of naming an operation that no rule has."""
    for (resource, operation), advice in INSTEAD.items():
        if (resource, operation) == (acl.resource, acl.operation):
            return advice
    meanings = MEANINGS[acl.resource].values()
    known = dict.fromkeys(each.text for operations in meanings for each in operations)
    return f"there is no such operation here: there are {', '.join(known)}"


def command(verb: str, rule: Permission | Denial) -> str:
    """Return the command that adds or removes a rule."""
    _, subject, topic, action = map(quote, rule.row)
    return f"`distlog acl {verb} {subject} {action} {topic}`"

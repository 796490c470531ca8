"""Reads and changes the cluster's policy and its users.

All these calls are administrative, so the node has caught up with the leader and checked the caller before they begin.

Clients of both protocols change the policy through `PolicyChanges`.  A change that takes this permission from its own caller is nearly
always a mistake, so the node refuses it unless the caller insists.  The replicated state has no such rule: it does not know who calls.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.cluster.replica.access import ReplicatedPolicy
from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import InvalidRequest
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import PolicyEnforcer
from distlog.security.passwords import Credential, Mechanism
from distlog.security.policy import (
    ANY,
    RULE_COUNT_MAX,
    Action,
    Permission,
    Policy,
    RoleMembership,
    Rule,
    rule_of,
)
from distlog.security.users import StoredUser
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.limits import ServerLimits
from distlog.state.results import PolicyChanged

MECHANISMS = {mechanism.sasl_name: mechanism for mechanism in Mechanism}


class PolicyChanges:
    """Changes the policy for a subject."""

    def __init__(self, policy: ReplicatedPolicy, authorizer: Authorizer) -> None:
        self._policy = policy
        self._authorizer = authorizer

    def require_replicated(self) -> None:
        """Raise InvalidRequest if this node reads its policy from a file."""
        if self._authorizer.file:
            problem = f"this node acts on the file {self._authorizer.file}: change it there, on every node"
            raise InvalidRequest(field="policy", problem=problem)

    async def change(
        self,
        added: Sequence[Rule],
        removed: Sequence[Rule],
        subject: str,
        *,
        may_open: bool = False,
        force: bool = False,
    ) -> PolicyChanged:
        """Change the policy for `subject`; "" is an unknown caller.

        may_open: the change may remove the last rule.  force: the subject may lose its own permission to change the policy.
        Raises InvalidRequest, and as `ReplicatedPolicy.change` does.  The caller limits the time.
        """
        self.require_replicated()
        if not force:
            self._require_way_back(self._policy.current.changed(added, removed), subject)
        return await self._policy.change(added, removed, may_open=may_open)

    async def change_by_leader(
        self, added: Sequence[Rule], removed: Sequence[Rule], subject: str
    ) -> None:
        """As `change`, at any node: Kafka's clients do not look for the leader."""
        self.require_replicated()
        self._require_way_back(self._policy.current.changed(added, removed), subject)
        await self._policy.change_by_leader(added, removed)

    def _require_way_back(self, policy: Policy, subject: str) -> None:
        if (
            not policy.rules
            or policy.problem
            or subject in self._authorizer.administrators
            or PolicyEnforcer(policy).decide(subject, Action.ADMINISTER, ANY)
        ):
            return
        who = subject or "a caller without a certificate, as this one,"
        problem = (
            f"{who} could change nothing more afterwards: let that subject administer {ANY} as well, or say so (--force) "
            "if that is meant"
        )
        raise InvalidRequest(field="rules", problem=problem)


class PolicyCalls:
    """The calls of `ClusterService` about the policy."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits, authorizer: Authorizer) -> None:
        self._log = log
        self._limits = limits
        self._authorizer = authorizer
        self._changes = PolicyChanges(log.policy, authorizer)

    @property
    def is_joining(self) -> bool:
        """As `Authorizer.is_joining`: nobody may see topics yet."""
        return self._authorizer.is_joining

    async def get(self) -> log_pb2.GetPolicyResponse:
        """Return the replicated policy.  Raises InvalidRequest if this node reads its policy from a file."""
        self._changes.require_replicated()
        return log_pb2.GetPolicyResponse(
            rules=[rule_message(rule) for rule in self._log.policy.current.rules]
        )

    async def change(
        self, request: log_pb2.ChangePolicyRequest, subject: str
    ) -> log_pb2.ChangePolicyResponse:
        """Change the policy for `subject`; "" is an unknown caller."""
        self._changes.require_replicated()
        added, removed = rules_of("add", request.add), rules_of("remove", request.remove)
        async with write_deadline(self._limits.write_timeout_s):
            changed = await self._changes.change(
                added, removed, subject, may_open=request.open, force=request.force
            )
        return log_pb2.ChangePolicyResponse(
            rule_count=changed.rule_count,
            added_count=changed.added_count,
            removed_count=changed.removed_count,
        )


def rules_of(field: str, messages: Sequence[log_pb2.Rule]) -> list[Rule]:
    """Return the rules in a request.  Raises InvalidRequest."""
    if len(messages) > RULE_COUNT_MAX:
        raise InvalidRequest(field=field, problem=f"at most {RULE_COUNT_MAX} rules at once")
    return [rule_of(row_of(each)) for each in messages]


def row_of(message: log_pb2.Rule) -> tuple[str, ...]:
    """Return a message as a row of text.  Raises InvalidRequest if it would be two rules."""
    if not message.role:
        return "p", message.subject, message.topic, message.action
    if message.topic or message.action:
        problem = "a rule with a role makes its subject a member of that, and names no topic and no action"
        raise InvalidRequest(field="rule", problem=problem)
    return "g", message.subject, message.role


def rule_message(rule: Rule) -> log_pb2.Rule:
    """Return a rule as a message."""
    match rule:
        case RoleMembership(subject, role):
            return log_pb2.Rule(subject=subject, role=role)
        case Permission(subject, topic, action):
            return log_pb2.Rule(subject=subject, topic=topic, action=action)


class UserCalls:
    """The calls of `ClusterService` about users who log in with a password."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits

    async def set(self, request: log_pb2.SetUserRequest, context: Any) -> log_pb2.SetUserResponse:
        """Add a user, or replace a password."""
        if len(request.credentials) > len(MECHANISMS):
            raise InvalidRequest("credentials", "name each mechanism once")
        credentials = tuple(map(credential_in, request.credentials))
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.users.set(StoredUser(request.user, credentials))
        return log_pb2.SetUserResponse()

    async def remove(
        self, request: log_pb2.RemoveUserRequest, context: Any
    ) -> log_pb2.RemoveUserResponse:
        """Remove a user."""
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.users.remove(request.user)
        return log_pb2.RemoveUserResponse()

    async def list(
        self, request: log_pb2.ListUsersRequest, context: Any
    ) -> log_pb2.ListUsersResponse:
        """List the users."""
        return log_pb2.ListUsersResponse(
            users=[
                log_pb2.UserDescription(
                    user=user.name,
                    mechanisms=sorted(each.mechanism.sasl_name for each in user.credentials),
                )
                for user in self._log.users.all()
            ]
        )


def credential_in(message: log_pb2.Credential) -> Credential:
    """Return the credential in a message.  Raises InvalidRequest for an unknown mechanism."""
    mechanism = MECHANISMS.get(message.mechanism)
    if mechanism is None:
        raise InvalidRequest("mechanism", f"is one of {', '.join(MECHANISMS)}")
    keys = message.salt, message.stored_key, message.server_key
    return Credential(mechanism, message.iterations, *keys)

"""The calls of `ClusterService` that read and change the policy and the users.

All these calls are administrative, so the node has caught up with the leader and checked the caller
before they begin.
"""

from collections.abc import Sequence

from distlog.api.log.v1 import log_pb2
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import InvalidRequest
from distlog.security.authorizer import Authorizer
from distlog.security.passwords import Credential, Mechanism
from distlog.security.policy import (
    RULE_COUNT_MAX,
    RoleMembership,
    Rule,
    rule_of,
)
from distlog.security.subject import Aliases
from distlog.security.users import StoredUser
from distlog.server.common.access import PolicyChanges
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.context import Call

MECHANISMS = {mechanism.sasl_name: mechanism for mechanism in Mechanism}


class PolicyCalls:
    """The calls of `ClusterService` about the policy."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits, authorizer: Authorizer) -> None:
        self._limits = limits
        self._authorizer = authorizer
        self._changes = PolicyChanges(log.policy, authorizer)

    @property
    def is_joining(self) -> bool:
        """As `Authorizer.is_joining`: nobody may see topics yet."""
        return self._authorizer.is_joining

    async def get(self) -> log_pb2.GetPolicyResponse:
        """Return the replicated policy.

        Raises InvalidRequest if a policy file decides instead.
        """
        return log_pb2.GetPolicyResponse(rules=map(rule_message, self._changes.listed().rules))

    async def change(
        self, request: log_pb2.ChangePolicyRequest, subject: str, aliases: Aliases
    ) -> log_pb2.ChangePolicyResponse:
        """Change the policy for `subject`; "" is an unknown caller."""
        self._changes.require_replicated()
        added = rules_of("add", request.add)
        removed = rules_of("remove", request.remove)
        async with write_deadline(self._limits.write_timeout_s):
            changed = await self._changes.change(
                added, removed, subject, aliases, may_open=request.open, force=request.force
            )
        return log_pb2.ChangePolicyResponse(
            rule_count=changed.rule_count,
            added_count=changed.added_count,
            removed_count=changed.removed_count,
        )


def rules_of(field: str, messages: Sequence[log_pb2.Rule]) -> list[Rule]:
    """Return the rules in a request.  Raises InvalidRequest."""
    if len(messages) > RULE_COUNT_MAX:
        raise InvalidRequest(field=field, problem=f"at most {RULE_COUNT_MAX} ACL rules per request")
    return [rule_of(row_of(each)) for each in messages]


def row_of(message: log_pb2.Rule) -> tuple[str, ...]:
    """Return a message as a row of text.  Raises InvalidRequest if it mixes both kinds of rule."""
    if not message.role:
        return "p", message.subject, message.topic, message.action
    if message.topic or message.action:
        problem = (
            "a rule with a role makes its principal a member of that role, and has no topic and no "
            "action"
        )
        raise InvalidRequest(field="rule", problem=problem)
    return "g", message.subject, message.role


def rule_message(rule: Rule) -> log_pb2.Rule:
    """Return a rule as a message."""
    if isinstance(rule, RoleMembership):
        return log_pb2.Rule(subject=rule.subject, role=rule.role)
    _, subject, topic, action = rule.row
    return log_pb2.Rule(subject=subject, topic=topic, action=action)


class UserCalls:
    """The calls of `ClusterService` about users who log in with a password."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits

    async def set(self, request: log_pb2.SetUserRequest, call: Call) -> log_pb2.SetUserResponse:
        """Add a user, or replace a password."""
        if len(request.credentials) > len(MECHANISMS):
            raise InvalidRequest("credentials", "name each mechanism once")
        credentials = tuple(map(credential_in, request.credentials))
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.users.set(StoredUser(request.user, credentials))
        return log_pb2.SetUserResponse()

    async def remove(
        self, request: log_pb2.RemoveUserRequest, call: Call
    ) -> log_pb2.RemoveUserResponse:
        """Remove a user."""
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.users.remove(request.user)
        return log_pb2.RemoveUserResponse()

    async def list(
        self, request: log_pb2.ListUsersRequest, call: Call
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
    return Credential(
        mechanism, message.iterations, message.salt, message.stored_key, message.server_key
    )

"""Changes the cluster's policy for a caller.

Clients of both protocols change the policy through `PolicyChanges`.  A change that locks its own
caller out of further changes is nearly always a mistake, so the node refuses it unless the caller
insists.  The replicated state has no such check, because it does not know the caller.
"""

from collections.abc import Sequence

from distlog.cluster.access.access import ReplicatedPolicy
from distlog.errors import InvalidRequest
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import PolicyEnforcer
from distlog.security.policy import (
    ANY,
    Action,
    Policy,
    Rule,
)
from distlog.security.subject import NO_ALIASES, TOKEN_SUBJECT, Aliases
from distlog.state.results import PolicyChanged


class PolicyChanges:
    """Changes the policy for a subject."""

    def __init__(self, policy: ReplicatedPolicy, authorizer: Authorizer) -> None:
        self._policy = policy
        self._authorizer = authorizer

    def require_replicated(self) -> None:
        """Raise InvalidRequest if this node reads its policy from a file."""
        if self._authorizer.file:
            problem = (
                f"this node acts on the file {self._authorizer.file}: change it there, on every "
                "node"
            )
            raise InvalidRequest(field="policy", problem=problem)

    def listed(self) -> Policy:
        """Return the rules to show.  Raises InvalidRequest if a policy file decides instead."""
        self.require_replicated()
        if self._authorizer.lacks_file:
            # An empty list would say that the cluster is open.
            problem = (
                "a policy file protects this cluster, and this node does not have it: restart the "
                "node with --acl-policy, run `distlog acl add`, or open the cluster with `distlog "
                "acl remove --open`"
            )
            raise InvalidRequest(field="policy", problem=problem)
        return self._policy.current

    async def change(
        self,
        added: Sequence[Rule],
        removed: Sequence[Rule],
        subject: str,
        aliases: Aliases = NO_ALIASES,
        *,
        may_open: bool = False,
        force: bool = False,
    ) -> PolicyChanged:
        """Change the policy for `subject`; "" is an unknown caller.

        Raises InvalidRequest, and the errors of `ReplicatedPolicy.change`.  The caller must set a
        deadline.

        Args:
            may_open: The change may remove the last rule.
            force: The subject may lose its own permission to change the policy.
        """
        self.require_replicated()
        if not force:
            self._require_way_back(self._policy.current.changed(added, removed), subject, aliases)
        return await self._policy.change(added, removed, may_open=may_open)

    async def change_by_leader(
        self,
        added: Sequence[Rule],
        removed: Sequence[Rule],
        subject: str,
        aliases: Aliases = NO_ALIASES,
    ) -> None:
        """As `change`, but on any node, because Kafka's clients do not look for the leader."""
        self.require_replicated()
        self._require_way_back(self._policy.current.changed(added, removed), subject, aliases)
        await self._policy.change_by_leader(added, removed)

    def _require_way_back(self, policy: Policy, subject: str, aliases: Aliases) -> None:
        """Raise InvalidRequest if the caller could not change `policy` again."""
        if policy.problem:
            # The change is refused later, with that problem.
            return
        if not policy.rules and not subject.startswith(TOKEN_SUBJECT):
            # Without rules, everybody but the holders of tokens may change the policy.
            return
        changed = Authorizer(PolicyEnforcer(policy), administrators=self._authorizer.administrators)
        if changed.is_allowed(subject, Action.ADMINISTER, ANY, aliases):
            return
        who = subject or "a caller without a certificate, as this one,"
        remedy = f"let that principal administer {ANY} as well"
        if denial := changed.denial(subject, Action.ADMINISTER, ANY, aliases):
            remedy = f"keep it out of the denial `{', '.join(denial.row)}`"
        problem = (
            f"{who} could change nothing more afterwards: {remedy}, or say so (--force) if that is "
            "meant"
        )
        raise InvalidRequest(field="rules", problem=problem)

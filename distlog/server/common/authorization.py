"""Puts authorization together for one node: the source of the policy, the gate and the audit log.

A node uses it in this order:

    authorization = Authorization(policy, settings, files, audit, random_bytes)
    listener = Listener(..., gate=authorization.gate)
    authorization.start()
    ...
    await authorization.stop(timeout_s)
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from distlog.base.tasks import Failed, log_failure
from distlog.cluster.access.access import ReplicatedPolicy
from distlog.cluster.replica.staleness import STALE
from distlog.errors import DistlogError
from distlog.security.audit import CLOSE_TIMEOUT_S, AuditLog
from distlog.security.authorizer import Authorizer
from distlog.security.certificates import names_in_pem
from distlog.security.enforcer import MissingFile, PolicyEnforcer
from distlog.security.files import FileReader
from distlog.security.lockout import watch_for_lockout
from distlog.security.logins import KnownUsers, Logins
from distlog.security.peer_name import NODE, peer_name_problem
from distlog.security.policy import ANY, NO_POLICY, Policy, RoleMembership
from distlog.security.policy_file import PolicyFile
from distlog.security.unmatched_names import is_for_anonymous, quota_warnings, subject_warnings
from distlog.server.common.gate import Gate

if TYPE_CHECKING:
    from distlog.security.issuer_keys import IssuerKeys

logger = logging.getLogger("distlog.server.authorization")

# The time between two checks of the policy file.
FILE_INTERVAL_S = 1.0
CATCH_UP_TIMEOUT_S = 5.0
CATCH_UP_PAUSE_S = 0.05
OPEN_WARNING = (
    "there is no policy, so every admitted client may do everything: to restrict access, begin "
    "with `distlog acl add NAME administer '*'`"
)
PROTECT_PAUSE_S = 0.5
FILE_MISSING = (
    "a policy file protects this cluster, but this node has neither a file nor ACL rules, so it "
    "admits only --acl-administrators: restart it with --acl-policy "
    "(docs/operate/permissions.md#a-policy-file)"
)
TWO_POLICIES = (
    "the cluster's ACL rules have changed, but this node ignores them for its policy file: give "
    "--acl-policy to all nodes, or to none"
)


@dataclass(frozen=True, slots=True)
class AuthorizationSettings:
    """The operator's settings."""

    # "" means the replicated policy.
    policy_path: str = ""
    # "" means distlog's own model, in enforcer.py.
    model_path: str = ""
    # Nothing is allowed until the node has caught up, even if it knows no rule and no user.
    is_strict: bool = False
    administrators: tuple[str, ...] = ()
    # The name in the certificates of nodes (--tls-peer-name).
    # "" means that no name sets nodes apart from clients.
    node_name: str = ""
    # Whether other machines can connect.
    is_reachable: bool = False
    # Whether the ports use TLS.  If so, a cluster without rules gives anonymous clients no right,
    # unless `allows_anonymous` is set.
    is_encrypted: bool = False
    allows_anonymous: bool = False
    # Whether gRPC clients show a certificate.
    takes_certificates: bool = False
    # Whether all gRPC and Kafka clients must show one.  A client is then anonymous only if its
    # certificate has no usable name, and it keeps its rights until a user exists.
    needs_certificates: bool = False


class Authorization:
    """The authorization of one node."""

    def __init__(
        self,
        policy: ReplicatedPolicy,
        settings: AuthorizationSettings,
        files: FileReader,
        audit: AuditLog,
        random_bytes: Callable[[int], bytes],
        logins: Logins | None = None,
        failed: Failed = log_failure,
    ) -> None:
        """Read the policy file, if there is one.  Raises ConfigurationInvalid if it cannot be used.

        Args:
            logins, failed: As for `Gate`.
        """
        self._policy = policy
        self._settings = settings
        self._audit = audit
        self._file: PolicyFile | None = None
        decider = None
        if settings.policy_path:
            self._file = PolicyFile(files, settings.policy_path, settings.model_path)
            decider = self._file.load()
        self.authorizer = Authorizer(
            decider, administrators=settings.administrators, file=settings.policy_path
        )
        # The ports open before `start`.
        self.authorizer.staleness = policy.closed_because
        if settings.is_encrypted and not settings.allows_anonymous:
            if settings.needs_certificates and logins is not None:
                follow_users(logins, self.authorizer)
            else:
                self.authorizer.require_login(True)
        self.gate = Gate(self.authorizer, audit, random_bytes, self._is_node, logins, failed)
        self._has_warned = False
        self._has_reported_missing_file = False
        # With a file: the cluster's own rules, once the node has caught up.
        self._ignored_policy: Policy | None = None
        self._quota_entities: Collection[tuple[str, str]] = ()
        # The warnings that `_warn_of_names` has logged and whose cause still exists.
        self._name_warnings: set[str] = set()

    def start(self) -> None:
        """Follow changes of the policy from now on."""
        tasks = self.gate.tasks
        self.authorizer.changed.append(self._warn_of_names)
        if self._file is None:
            self.authorizer.changed.append(self._warn_if_open)
            self.authorizer.changed.append(self._report_missing_file)
        else:
            self._policy.changed.append(self._warn_about_both)
            tasks.start(self._watch(self._file))
            tasks.start(keep_protected(self._policy))
        logins = self.gate.logins
        is_encrypted = self._settings.is_encrypted
        if logins is not None and not self._settings.takes_certificates:
            tasks.keep_running(
                partial(watch_for_lockout, self.authorizer, logins, is_encrypted=is_encrypted)
            )
        users = None if logins is None else logins.users
        is_strict = self._settings.is_strict or self.gate.tokens is not None
        following = follow_policy(self._policy, self.authorizer, is_strict=is_strict, users=users)
        if self.gate.tokens is not None:
            tasks.start(self.gate.tokens.keys.watch())
        tasks.start(following)

    @property
    def file_content(self) -> str:
        """The rules in force from the policy file; "" without a file."""
        return "" if self._file is None else self._file.content

    def kept_denial_count(self) -> int:
        """Return how many rows still deny, although they have vanished from the policy file."""
        return 0 if self._file is None else self._file.kept_count

    def reload_file(self) -> None:
        """Read the policy file now, if there is one, and take it as complete."""
        if self._file is not None:
            self._file.reload(self.authorizer)

    @property
    def decision_counts(self) -> Mapping[tuple[str, str], int]:
        """How many requests were allowed and denied, by action."""
        return self.gate.decision_counts

    @property
    def login_counts(self) -> Mapping[str, int]:
        """The number of logins, by outcome."""
        return {} if self.gate.logins is None else self.gate.logins.counts

    @property
    def issuer_keys(self) -> IssuerKeys | None:
        return None if self.gate.tokens is None else self.gate.tokens.keys

    @property
    def audit_counts(self) -> dict[str, int]:
        """The number of lines of the audit log, by outcome."""
        return {
            "written": self._audit.written_count,
            "left_out": self._audit.left_out_count,
            "lost": self._audit.lost_count,
        }

    async def stop(self, timeout_s: float = CLOSE_TIMEOUT_S) -> bool:
        """Stop, and write the rest of the audit log.  Return False if the disk was too slow."""
        self.gate.tasks.cancel()
        return await self._audit.close(timeout_s)

    def _is_node(self, certificate: bytes, node_id: str) -> bool:
        template = self._settings.node_name
        if NODE not in template or not node_id:
            # Without {node} in the template, a certificate does not say which node it belongs to.
            return False
        return peer_name_problem(template, names_in_pem(certificate), node_id) is None

    async def _watch(self, file: PolicyFile) -> None:
        while True:
            await asyncio.sleep(FILE_INTERVAL_S)
            file.refresh(self.authorizer)

    def quotas_changed(self, entities: Collection[tuple[str, str]]) -> None:
        """Note the subjects and the client ids that have quotas."""
        self._quota_entities = entities
        self._warn_of_names()

    def _warn_of_names(self) -> None:
        """Warn once of each name that may match nobody.

        The warning goes to the log, because Kafka's tools and policy files cannot show it.
        """
        rules = (self.authorizer.policy or NO_POLICY).rules
        roles = {rule.role for rule in rules if isinstance(rule, RoleMembership)}
        named = (rule.subject for rule in rules if not is_for_anonymous(rule.subject, rule.row[-1]))
        subjects = [*self._settings.administrators, *roles, *named]
        warnings = {*subject_warnings(subjects), *quota_warnings(self._quota_entities, roles)}
        if ANY in self._settings.administrators:
            warnings.add(f"{ANY} in --acl-administrators is not everybody: list each principal")
        for warning in sorted(warnings - self._name_warnings):
            logger.warning(
                "an ACL rule, quota or administrator may match nobody problem=%s", warning
            )
        self._name_warnings = warnings

    def _warn_if_open(self) -> None:
        # A token has no right without a rule.
        is_open = self.authorizer.lacks_rules and self.gate.tokens is None
        if is_open and self._settings.is_reachable and not self._has_warned:
            self._has_warned = True
            logger.warning(OPEN_WARNING)

    def _report_missing_file(self) -> None:
        # Until the node has caught up, it replays changes that may be undone.
        lacks_file = self.authorizer.lacks_file and self._policy.has_caught_up
        if lacks_file and not self._has_reported_missing_file:
            logger.error(FILE_MISSING)
        self._has_reported_missing_file = lacks_file

    def _warn_about_both(self) -> None:
        before = self._ignored_policy
        # Until the node has caught up, it replays changes from before it had a file.
        self._ignored_policy = self._policy.current if self._policy.has_caught_up else None
        if before is not None and before != self._policy.current:
            logger.error(TWO_POLICIES)


def follow_users(logins: Logins, authorizer: Authorizer) -> None:
    """Make the authorizer require a login as long as the cluster has a user."""
    logins.users.changed.append(lambda: authorizer.require_login(logins.is_used))
    authorizer.require_login(logins.is_used)


async def keep_protected(policy: ReplicatedPolicy) -> None:
    """Make the cluster store that this node has a policy file, until cancelled.

    A node that is started without the file then does not take the cluster for an open one.
    """
    changed = asyncio.Event()
    policy.changed.append(changed.set)
    while True:
        while not (policy.has_caught_up and policy.can_protect):
            changed.clear()
            await changed.wait()
        with suppress(DistlogError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                await policy.protect()
        await asyncio.sleep(PROTECT_PAUSE_S)


async def follow_policy(
    policy: ReplicatedPolicy,
    authorizer: Authorizer,
    *,
    is_strict: bool,
    users: KnownUsers | None = None,
) -> None:
    """Enforce the replicated policy on this node, now and after every change.

    Returns once the node has caught up.

    A node that starts has old rules and users, or none, so it decides nothing until it has caught
    up.  One exception keeps local reads available in an open cluster: the node began as a member,
    knows no rule and no user, and `is_strict` is false.  A stale node never decides anything,
    and neither does a node whose shard is closed.
    """

    def use() -> None:
        has_users = users is not None and len(users) > 0
        has_rules = bool(policy.current.rules or policy.is_protected) and not authorizer.file
        seems_open = not (is_strict or has_rules or has_users)
        # The rules of a file are never behind.
        is_member = bool(authorizer.file) or policy.began_as_member
        may_decide = policy.has_caught_up or (seems_open and is_member)
        authorizer.staleness = STALE if policy.is_stale else policy.closed_because
        authorizer.is_behind = bool(authorizer.staleness) or not may_decide
        is_guarded = policy.is_closed and bool(authorizer.file)
        authorizer.is_joining = authorizer.is_behind and seems_open and not is_guarded
        if authorizer.file:
            authorizer.replace(None)
        elif policy.is_protected and not policy.current.rules:
            authorizer.replace(MissingFile())
        else:
            authorizer.replace(PolicyEnforcer(policy.current))

    def use_until_caught_up() -> None:
        if not policy.has_caught_up:
            use()

    policy.changed.append(use)
    if users is not None:
        users.changed.append(use_until_caught_up)
    use()
    while not policy.has_caught_up:
        try:
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                await policy.catch_up()
        except DistlogError, TimeoutError:
            await asyncio.sleep(CATCH_UP_PAUSE_S)

"""The call that asks a node who the caller is, and its result."""

from dataclasses import dataclass, field

from distlog.api.log.v1 import log_pb2
from distlog.client.quota_admin import ClientQuota, quota_of
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.nodes import feature_attempt
from distlog.client.transport.responses import rule_of
from distlog.client.transport.routing import Routing
from distlog.client.values import Rule


@dataclass(frozen=True, slots=True)
class Identity:
    """The caller as a node sees it.

    Attributes:
        subject: The caller's name in rules; "" if the caller is anonymous.
        login: "token", "password", "certificate" or "none".
        groups: The groups in the token, each with the prefix `oidc-group:`.
        expires_ms: When the token expires, in milliseconds since the Unix epoch; None without a
            token.
        is_administrator: Whether --acl-administrators names the subject or one of its groups.  The
            caller may then do everything.
        needs_no_rule: Whether the cluster has no rules, and lets this caller do everything.
        has_own_model: True if the node has --acl-model, so it cannot tell which rules concern the
            caller.
        rules: The rules for the subject, its groups, their roles, and everybody.
        quotas: The limits that apply to the subject: with this client's id, and with each other
            client id that has a quota for this subject.
        whole_subject: Kafka's name of the caller's certificate, such as "CN=alice,O=shop", which
            rules may use too; "" if no certificate names the caller.
    """

    subject: str
    login: str
    groups: tuple[str, ...]
    expires_ms: int | None
    is_administrator: bool
    needs_no_rule: bool
    has_own_model: bool
    rules: tuple[Rule, ...]
    quotas: tuple[ClientQuota, ...]
    whole_subject: str = field(default="", repr=False)


async def identity_at(routing: Routing, deadline: Deadline) -> Identity:
    """Ask any node.  `Client.whoami` documents the call."""
    attempt = feature_attempt("WhoAmI", log_pb2.WhoAmIRequest(), stub="cluster")
    response: log_pb2.WhoAmIResponse = await retries.read(routing, attempt, deadline)
    return Identity(
        subject=response.subject,
        login=response.login,
        groups=tuple(response.groups),
        expires_ms=response.expires_ms or None,
        is_administrator=response.is_administrator,
        needs_no_rule=response.needs_no_rule,
        has_own_model=response.has_own_model,
        rules=tuple(map(rule_of, response.rules)),
        quotas=tuple(map(quota_of, response.quotas)),
        whole_subject=response.whole_subject,
    )

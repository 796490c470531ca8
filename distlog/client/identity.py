"""The result of `Client.whoami`."""

from dataclasses import dataclass, field

from distlog.client.quota_admin import ClientQuota
from distlog.client.values import Rule


@dataclass(frozen=True, slots=True)
class Identity:
    """The caller as a node sees it.

    Attributes:
        subject: The caller's principal, which is its name in ACL rules; "" if the caller is
            anonymous.
        login: How the caller has authenticated: "token", "password", "certificate" or "none".
        groups: The groups in the token, each with the prefix `oidc-group:`.
        expires_ms: When the token expires, in milliseconds since the Unix epoch; None without a
            token.
        is_administrator: Whether --acl-administrators lists the principal or one of its groups.
            The caller then has all permissions.
        needs_no_rule: Whether the cluster has no ACL rules, and gives this caller all permissions.
        has_own_model: True if the node has --acl-model, so it cannot tell which ACL rules apply to
            the caller.
        rules: The ACL rules for the principal, its groups, their roles, and everybody.
        quotas: The limits that apply to the principal: with this client's id, and with each other
            client id that has a quota for this principal.
        whole_subject: Kafka's name of the caller's certificate, such as "CN=alice,O=shop", which
            ACL rules may use too; "" if no certificate identifies the caller.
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

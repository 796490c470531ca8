"""The result of `Client.whoami`."""

from dataclasses import dataclass, field

from distlog.client.quota_admin import ClientQuota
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

"""WhoAmI: tells callers their subject, their groups, and the rules and quotas that concern them.

The call needs no permission, because its callers often have none and want to know why.
"""

from distlog.api.client_id import told_client_id
from distlog.api.log.v1 import log_pb2
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.security.subject import subject_of
from distlog.security.users import TokenUser, User, groups_of
from distlog.security.whole_subject import aliases_of
from distlog.server.common.deadlines import FIRST_CATCH_UP_S, confirm_if_possible
from distlog.server.common.gate import Gate
from distlog.server.common.quotas import Meters
from distlog.server.grpc.admin.access_calls import rule_message
from distlog.server.grpc.admin.quota_calls import quota_message
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.login import user_of

METHOD = "log.v1.Cluster.WhoAmI"


class IdentityCall:
    """Answers WhoAmI from the state of this node."""

    def __init__(self, log: ReplicatedLog, gate: Gate, meters: Meters) -> None:
        self._log = log
        self._gate = gate
        self._meters = meters

    async def run(self, request: log_pb2.WhoAmIRequest, call: Call) -> log_pb2.WhoAmIResponse:
        """Describe the caller.  Raises NotAuthenticated, and NoLeader if the rules are unknown."""
        await confirm_if_possible(self._log, FIRST_CATCH_UP_S)
        user = await user_of(self._gate, METHOD, call.context, call.origin)
        auth_context = call.context.auth_context()
        subject = subject_of(auth_context) if user is None else user.name
        aliases = aliases_of(user, auth_context)
        whole_subject = "".join(aliases) if user is None else ""
        authorizer = self._gate.authorizer
        rules = authorizer.rules_of(subject, aliases)
        client_id = told_client_id(call.context.invocation_metadata() or ())
        quotas = self._meters.limits_of(subject, client_id)
        return log_pb2.WhoAmIResponse(
            subject=subject,
            login=_login_of(user, subject or whole_subject),
            groups=sorted(groups_of(user)),
            whole_subject=whole_subject,
            expires_ms=user.expires_ms if isinstance(user, TokenUser) else 0,
            is_administrator=authorizer.is_administrator(subject, aliases),
            needs_no_rule=authorizer.needs_no_rule(subject),
            has_own_model=rules is None,
            rules=map(rule_message, rules or ()),
            quotas=[quota_message(*client, limits) for client, limits in quotas.items()],
        )


def _login_of(user: User | None, subject: str) -> str:
    if user is None:
        return "certificate" if subject else "none"
    return "token" if isinstance(user, TokenUser) else "password"

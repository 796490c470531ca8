"""The methods of `Client` for the caller's identity, the ACL rules and the users."""

from collections.abc import Sequence

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import AdminCalls
from distlog.client.arguments import check_texts, check_type, flag, list_of
from distlog.client.identity import Identity
from distlog.client.quota_admin import quota_of
from distlog.client.transport.environment import random_bytes
from distlog.client.transport.responses import rule_message, rule_of
from distlog.client.values import PolicyChange, Rule, User
from distlog.errors import InvalidRequest, UserNotFound
from distlog.security.passwords import PASSWORD_LENGTH_MAX, new_credentials


class AccessMethods(AdminCalls):
    async def whoami(self) -> Identity:
        """Return this client's principal (`subject`), and its groups, ACL rules and quotas.

        The call needs no permission.

        Raises:
            NotAuthenticated: The node refuses the password or the token.
        """
        request = log_pb2.WhoAmIRequest()
        response = await self._at_any_node(lambda node: node.cluster.WhoAmI, request)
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

    async def policy(self) -> Sequence[Rule]:
        """Return the ACL rules of the cluster in the order in which they were added.

        Without ACL rules, every client has all permissions.
        """
        request = log_pb2.GetPolicyRequest()
        response = await self._at_leader(lambda node: node.cluster.GetPolicy, request)
        return [rule_of(rule) for rule in response.rules]

    async def change_policy(
        self,
        *,
        add: Sequence[Rule] = (),
        remove: Sequence[Rule] = (),
        may_open: bool = False,
        force: bool = False,
    ) -> PolicyChange:
        """Add and remove ACL rules in one atomic change.

        Args:
            add: The rules to add.  Existing rules are ignored.
            remove: The rules to remove.  Missing rules are ignored.
            may_open: Whether to allow removing the last rule.  Every client then has all
                permissions, even in a cluster that a policy file has protected.
            force: Whether to allow a change after which the caller can no longer change the policy.

        Returns:
            The number of rules after the change, and how many were added and removed.

        Raises:
            InvalidRequest: A rule is invalid, or the change needs `may_open` or `force`.
            NotAuthorized: The caller may not change the policy.
        """
        request = log_pb2.ChangePolicyRequest(
            add=map(rule_message, list_of("add", add, Rule)),
            remove=map(rule_message, list_of("remove", remove, Rule)),
            open=flag("may_open", may_open),
            force=flag("force", force),
        )
        response = await self._at_leader(lambda node: node.cluster.ChangePolicy, request)
        return PolicyChange(response.rule_count, response.added_count, response.removed_count)

    async def set_user(self, name: str, password: str) -> None:
        """Add a user who authenticates with a password, or change a user's password.

        The client sends only SCRAM credentials, never the password itself.
        The user's permissions come from the ACL rules whose principal (`subject`) is `name`.

        Args:
            name: The name of the user.
            password: The new password.

        Raises:
            InvalidRequest: The name or the password is invalid.
            NotAuthorized: The caller may not change users.
        """
        check_texts(name=name)
        check_type("password", password, str, "a str")
        request = user_request(name, password)
        await self._at_leader(lambda node: node.cluster.SetUser, request)

    async def remove_user(self, name: str) -> None:
        """Remove a user, and end the user's connections.

        Args:
            name: The name of the user.

        Raises:
            UserNotFound: The user does not exist.
            NotAuthorized: The caller may not change users.
        """
        check_texts(name=name)
        request = log_pb2.RemoveUserRequest(user=name)
        await self._change(lambda node: node.cluster.RemoveUser, request, already_done=UserNotFound)

    async def list_users(self) -> Sequence[User]:
        """Return the users who have a password, in the order in which they were added.

        Raises:
            NotAuthorized: The caller may not list users.
        """
        request = log_pb2.ListUsersRequest()
        response = await self._at_leader(lambda node: node.cluster.ListUsers, request)
        return [User(user.user, tuple(user.mechanisms)) for user in response.users]


def user_request(name: str, password: str) -> log_pb2.SetUserRequest:
    """Return the request that sets a user's password for all mechanisms.

    Takes about 20 ms.  Raises InvalidRequest.
    """
    if not 1 <= len(password) <= PASSWORD_LENGTH_MAX or "\0" in password:
        problem = f"has 1 to {PASSWORD_LENGTH_MAX} characters, and no zero byte"
        raise InvalidRequest("password", problem)
    request = log_pb2.SetUserRequest(user=name)
    for kept in new_credentials(password, random_bytes):
        request.credentials.add(
            mechanism=kept.mechanism.sasl_name,
            iterations=kept.iterations,
            salt=kept.salt,
            stored_key=kept.stored_key,
            server_key=kept.server_key,
        )
    return request

"""The routes that list users and rules."""

from __future__ import annotations

from distlog.api.log.v1 import log_pb2
from distlog.server.http import schemas
from distlog.server.http.gateway import Gateway
from distlog.server.http.routing import Call, Route


class AccessRoutes:
    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self.routes = [
            Route("GET", "/v1/users", self.list_users),
            Route("GET", "/v1/rules", self.list_rules),
        ]

    async def list_users(self, call: Call) -> schemas.Users:
        """List the users who log in with a password."""
        found = await self._gateway.call(call.caller, log_pb2.ListUsersRequest(), is_local=True)
        return schemas.Users(
            [schemas.User(each.user, list(each.mechanisms)) for each in found.users]
        )

    async def list_rules(self, call: Call) -> schemas.Rules:
        """List the rules of the cluster's policy."""
        found = await self._gateway.call(call.caller, log_pb2.GetPolicyRequest(), is_local=True)
        return schemas.Rules(
            [schemas.Rule(each.subject, each.topic, each.action, each.role) for each in found.rules]
        )

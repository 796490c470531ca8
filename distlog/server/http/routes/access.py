"""The routes that list users, rules, and the caller's rights."""

import asyncio

from msgspec import UNSET

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.security.policy import ANY, CLUSTER, Action, group_resource, topic_resource
from distlog.security.subject import Aliases
from distlog.security.whole_subject import aliases_of
from distlog.server.common.gate import DEFAULT_TOPIC
from distlog.server.http import schemas
from distlog.server.http.gateway import Gateway
from distlog.server.http.routing import Call, Route


class AccessRoutes:
    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self.routes = [
            Route("GET", "/v1/users", self.list_users),
            Route("GET", "/v1/rules", self.list_rules),
            Route("GET", "/v1/rights", self.list_rights),
        ]

    async def list_rights(self, call: Call, query: schemas.RightsQuery) -> schemas.Rights:
        """List what the caller may do.

        The question leaves no denial in the audit log, and reveals nothing about the topic or the
        group.
        """
        authorizer = self._gateway.gate.authorizer
        subject = call.caller.subject
        aliases = aliases_of(call.caller.user, call.caller.auth_context())
        shards = self._gateway.log.shards

        def actions(resource: str) -> list[Action]:
            return [
                each for each in Action if authorizer.is_allowed(subject, each, resource, aliases)
            ]

        return schemas.Rights(
            cluster=actions(ANY),
            topic=[] if query.topic is UNSET else actions(topic_resource(query.topic)),
            group=[] if query.group is UNSET else actions(group_resource(query.group)),
            creates_topics=await self._creates_topics(subject, aliases),
            read_only=self._gateway.is_read_only,
            shards=[CONTROLLER, *shards.data_shards] if shards.is_sharded else UNSET,
        )

    async def _creates_topics(self, subject: str, aliases: Aliases) -> bool:
        """Decide as `Access.check_some` does, but record no denial."""
        authorizer = self._gateway.gate.authorizer
        for action in (Action.CREATE, Action.ADMINISTER):
            for topic in (DEFAULT_TOPIC, *authorizer.topics(subject, action, aliases)):
                is_topic = topic not in (ANY, CLUSTER)
                if is_topic and authorizer.is_allowed(subject, Action.CREATE, topic, aliases):
                    return True
                # A policy can name many topics, and their checks must not block the event loop.
                await asyncio.sleep(0)
        return False

    async def list_users(self, call: Call) -> schemas.Users:
        """List the users who log in with a password."""
        found = await self._gateway.call(call.caller, log_pb2.ListUsersRequest(), is_local=True)
        return schemas.Users(
            [schemas.User(each.user, list(each.mechanisms)) for each in found.users]
        )

    async def list_rules(self, call: Call) -> schemas.Rules:
        """List the ACL rules of the cluster's policy."""
        found = await self._gateway.call(call.caller, log_pb2.GetPolicyRequest(), is_local=True)
        return schemas.Rules(
            [schemas.Rule(each.subject, each.topic, each.action, each.role) for each in found.rules]
        )

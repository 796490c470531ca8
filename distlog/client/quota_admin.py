"""The methods of `Client` that set and show quotas, and their values."""

import asyncio
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass

import grpc.aio

from distlog.api.client_id import CLIENT_ID
from distlog.api.log.v1 import log_pb2
from distlog.client.admin import AdminCalls, all_servers
from distlog.client.arguments import optional_number
from distlog.client.transport.address_book import Advertiser
from distlog.client.transport.attempts import RETRIED, read_error
from distlog.client.transport.environment import client_id_in_environment
from distlog.client.transport.routing import POLL_TIMEOUT_S
from distlog.errors import InvalidRequest, NotAuthenticated

# The characters that gRPC allows in metadata.
CLIENT_ID_TEXT = re.compile(r"[!-~]([ -~]{0,253}[!-~])?")


@dataclass(frozen=True, slots=True)
class ClientQuota:
    """The limits of a client at each node.  A limit of None is not set.

    If `subject` or `client_id` is empty, clients share the limits regardless of that name.
    If it is "*", each principal or id without a quota of its own gets these limits.

    Attributes:
        subject: The principal that the limits apply to.
        client_id: The client id that the limits apply to.
        producer_byte_rate: The limit for writes, in bytes per second.
        consumer_byte_rate: The limit for reads, in bytes per second.
        request_percentage: The limit for a node's processing time, in percent of one core.
    """

    subject: str
    client_id: str
    producer_byte_rate: int | None
    consumer_byte_rate: int | None
    request_percentage: float | None


@dataclass(frozen=True, slots=True)
class QuotaUsage:
    """What one client has used at one node, on average in the last 5 to 10 seconds.

    Attributes:
        node_id: The id of the node.
        quota: The client, and the limits that apply to it.
        write_rate: The written bytes per second.
        read_rate: The read bytes per second.
        time_percentage: The node's processing time that the client has used, in percent of one
            core.
        throttled_percentage: The share of the time in which a request of the client had to wait.
    """

    node_id: str
    quota: ClientQuota
    write_rate: int
    read_rate: int
    time_percentage: float
    throttled_percentage: float


class QuotaMethods(AdminCalls):
    async def set_quota(
        self,
        *,
        subject: str = "",
        client_id: str = "",
        producer_byte_rate: int | None = None,
        consumer_byte_rate: int | None = None,
        request_percentage: float | None = None,
    ) -> None:
        """Set limits for a principal (`subject`), a client id, or both.

        A limit of None stays as it is, and 0 removes the limit.

        Args:
            subject: The principal to limit.  "*" stands for each one without a quota of its own.
            client_id: The client id to limit.  "*" stands for each id without a quota of its own.
            producer_byte_rate: The limit for writes at each node, in bytes per second.
            consumer_byte_rate: The limit for reads at each node, in bytes per second.
            request_percentage: The limit for each node's processing time, in percent of one core.

        Raises:
            InvalidRequest: A name or a limit is invalid, or no limit is given.
            NotAuthorized: The caller may not change quotas.
        """
        is_number = isinstance(request_percentage, int | float)
        if request_percentage is not None and not (
            is_number and 0 <= request_percentage < math.inf
        ):
            problem = f"must be a number above 0, not {request_percentage!r}"
            raise InvalidRequest("request_percentage", problem)
        try:
            quota = log_pb2.Quota(subject=subject, client_id=client_id)
        except TypeError, ValueError:
            raise InvalidRequest("quota", "subject and client_id must be text") from None
        limits = log_pb2.Quota(
            producer_byte_rate=optional_number("producer_byte_rate", producer_byte_rate),
            consumer_byte_rate=optional_number("consumer_byte_rate", consumer_byte_rate),
            request_percentage=request_percentage,
        )
        if not limits.ListFields():
            raise InvalidRequest("quota", "the request changes nothing: name a limit")
        quota.MergeFrom(limits)
        request = log_pb2.SetQuotaRequest(quota=quota)
        await self._at_leader(lambda node: node.cluster.SetQuota, request)

    async def remove_quota(self, *, subject: str = "", client_id: str = "") -> None:
        """Remove all limits of a quota, if it has any.

        Args:
            subject: The quota's principal, as for `set_quota`.
            client_id: The quota's client id, as for `set_quota`.

        Raises:
            InvalidRequest: A name is invalid.
            NotAuthorized: The caller may not change quotas.
        """
        await self.set_quota(
            subject=subject,
            client_id=client_id,
            producer_byte_rate=0,
            consumer_byte_rate=0,
            request_percentage=0,
        )

    async def list_quotas(self) -> Sequence[ClientQuota]:
        """Return the quotas, in the order in which they were added.

        Raises:
            NotAuthorized: The caller may not list quotas.
        """
        request = log_pb2.ListQuotasRequest()
        response = await self._at_leader(lambda node: node.cluster.ListQuotas, request)
        return [quota_of(quota) for quota in response.quotas]

    async def quota_usage(self) -> Sequence[QuotaUsage]:
        """Return how much of their quotas the clients use, the most throttled ones first.

        Each node that answers reports up to 100 clients.

        The result is empty while the cluster has no quota.

        Raises:
            NotAuthorized: The caller may not see the usage.
            Unreachable: No node answers.
        """
        # Learn the members of all shards first, so that each of them is asked.
        await all_servers(self)
        answers = await asyncio.gather(*map(self._usage_at, self._routing.book.members))
        found = [each for answer in answers for each in answer]
        return sorted(found, key=lambda each: (-each.throttled_percentage, -each.time_percentage))

    async def _usage_at(self, server: Advertiser) -> Sequence[QuotaUsage]:
        node = self._routing.node(self._routing.book.name(*server))
        try:
            response = await node.cluster.GetQuotaUsage(
                log_pb2.GetQuotaUsageRequest(), timeout=POLL_TIMEOUT_S
            )
        except grpc.aio.AioRpcError as failure:
            error = read_error(failure, server.address)
            if isinstance(error, RETRIED) and not isinstance(error, NotAuthenticated):
                return []
            raise error from None
        return [
            QuotaUsage(
                server.node_id,
                quota_of(each.quota),
                each.write_rate,
                each.read_rate,
                each.time_percentage,
                each.throttled_percentage,
            )
            for each in response.clients
        ]


def client_id_metadata(client_id: str | None) -> tuple[tuple[str, str], ...]:
    """Return the metadata that names a client in each call.  Raises InvalidRequest.

    If `client_id` is None, the id comes from the environment.
    """
    if client_id is None:
        client_id = client_id_in_environment()
    if client_id == "":
        return ()
    if not isinstance(client_id, str) or not CLIENT_ID_TEXT.fullmatch(client_id):
        raise InvalidRequest("client_id", "must be at most 255 printable characters of ASCII")
    return ((CLIENT_ID, client_id),)


def quota_of(quota: log_pb2.Quota) -> ClientQuota:
    return ClientQuota(
        quota.subject,
        quota.client_id,
        quota.producer_byte_rate or None,
        quota.consumer_byte_rate or None,
        quota.request_percentage or None,
    )

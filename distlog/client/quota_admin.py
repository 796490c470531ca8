"""The calls that set and show quotas, and their values."""

import asyncio
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import grpc.aio

from distlog.api.client_id import CLIENT_ID
from distlog.api.log.v1 import log_pb2
from distlog.client.arguments import optional_number
from distlog.client.transport import retries
from distlog.client.transport.address_book import Advertiser
from distlog.client.transport.attempts import RETRIED, Deadline, read_error
from distlog.client.transport.environment import client_id_in_environment
from distlog.client.transport.nodes import feature_attempt
from distlog.client.transport.routing import POLL_TIMEOUT_S, Routing
from distlog.errors import InvalidRequest, NotAuthenticated

# The characters that gRPC allows in metadata.
CLIENT_ID_TEXT = re.compile(r"[!-~]([ -~]{0,253}[!-~])?")

_attempt = partial(feature_attempt, stub="cluster")


@dataclass(frozen=True, slots=True)
class ClientQuota:
    """The limits of a client at each node.  A limit of None is not set.

    If `subject` or `client_id` is empty, clients share the limits regardless of that name.
    If it is "*", each subject or id without a quota of its own gets these limits.

    Attributes:
        subject: The limited subject.
        client_id: The limited client id.
        producer_byte_rate: The limit for writes, in bytes per second.
        consumer_byte_rate: The limit for reads, in bytes per second.
        request_percentage: A node's time, in percent of one core.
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
        time_percentage: The node's time that the client has used, in percent of one core.
        throttled_percentage: The share of the time in which a request of the client had to wait.
    """

    node_id: str
    quota: ClientQuota
    write_rate: int
    read_rate: int
    time_percentage: float
    throttled_percentage: float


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


def quota_request(quota: ClientQuota) -> log_pb2.SetQuotaRequest:
    """Return the request that sets the limits which are not None.  Raises InvalidRequest."""
    percentage = quota.request_percentage
    is_number = isinstance(percentage, int | float) and 0 <= percentage < math.inf
    if percentage is not None and not is_number:
        raise InvalidRequest("request_percentage", f"must be a number above 0, not {percentage!r}")
    try:
        message = log_pb2.Quota(subject=quota.subject, client_id=quota.client_id)
    except TypeError, ValueError:
        raise InvalidRequest("quota", "subject and client_id must be text") from None
    limits = log_pb2.Quota(
        producer_byte_rate=optional_number("producer_byte_rate", quota.producer_byte_rate),
        consumer_byte_rate=optional_number("consumer_byte_rate", quota.consumer_byte_rate),
        request_percentage=percentage,
    )
    if not limits.ListFields():
        raise InvalidRequest("quota", "the request changes nothing: name a limit")
    message.MergeFrom(limits)
    return log_pb2.SetQuotaRequest(quota=message)


class QuotaAdmin:
    """Sends the calls about quotas, which `Client` documents."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing

    async def set(self, quota: ClientQuota, deadline: Deadline) -> None:
        await retries.at_leader(self._routing, _attempt("SetQuota", quota_request(quota)), deadline)

    async def list(self, deadline: Deadline) -> Sequence[ClientQuota]:
        response: log_pb2.ListQuotasResponse = await retries.at_leader(
            self._routing, _attempt("ListQuotas", log_pb2.ListQuotasRequest()), deadline
        )
        return [quota_of(each) for each in response.quotas]

    async def usage(self) -> Sequence[QuotaUsage]:
        """Ask the known members of all shards."""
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


def quota_of(quota: log_pb2.Quota) -> ClientQuota:
    return ClientQuota(
        quota.subject,
        quota.client_id,
        quota.producer_byte_rate or None,
        quota.consumer_byte_rate or None,
        quota.request_percentage or None,
    )

"""Requests about the node and the cluster: ApiVersions, DescribeCluster and InitProducerId.

Kafka's tools also ask for reassignments, quotas and transactions, which distlog does not have.  They go on after an empty answer.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import DistlogError
from distlog.server.common.deadlines import catch_up, write_deadline
from distlog.server.kafka.apis import APIS
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT16, INT32, NO_THROTTLE, encoding_of
from distlog.server.kafka.error_codes import Code, coordinator_code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.metadata import OPERATIONS_UNKNOWN, cluster_id_of, known_brokers
from distlog.server.kafka.reading import InitProducerId

# API, first and last version, i16 each.
VERSIONS = struct.Struct(">hhh")
# error i16, producer id i64, epoch i16
PRODUCER = struct.Struct(">hqh")
# The answer describes brokers, not controllers.
BROKERS = b"\1"
# The client has no producer id yet.
NO_PRODUCER = -1


class KafkaClusterService:
    """Answers ApiVersions, DescribeCluster and InitProducerId."""

    def __init__(self, log: ReplicatedLog, node_id: str, limits: KafkaLimits) -> None:
        self._log = log
        self._node_id = node_id
        self._limits = limits

    async def api_versions(self, request: Request) -> Sequence[bytes]:
        """Return the requests and versions that this node answers.

        If the version of this request is too new, the answer has the format of version 0 and an error.  The client then asks again with a
        version from the list.
        """
        is_known = request.api.first <= request.version <= request.api.last
        version, code = (request.version, Code.NONE) if is_known else (0, Code.UNSUPPORTED_VERSION)
        encoding = encoding_of(is_flexible=request.api.is_flexible(version))
        # The head never has tagged fields: the client does not know yet which versions the node supports.
        parts = [INT32.pack(request.correlation_id), INT16.pack(request.note(code))]
        parts.append(encoding.count(len(APIS)))
        for api in APIS.values():
            parts += VERSIONS.pack(api.key, api.first, api.last), encoding.end
        parts += NO_THROTTLE if version >= 1 else b"", encoding.end
        return (b"".join(parts),)

    async def describe_cluster(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a DescribeCluster."""
        encoding, version = request.encoding, request.version
        brokers = known_brokers(self._log, self._node_id)
        parts = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
        parts += INT16.pack(Code.NONE), encoding.text_or_null(None)
        parts += BROKERS if version >= 1 else b"", encoding.text(cluster_id_of(self._log))
        parts += INT32.pack(brokers.leader_id), encoding.count(len(brokers.reachable))
        for broker in brokers.reachable:
            parts += INT32.pack(broker.broker_id), encoding.text(broker.host)
            parts += INT32.pack(broker.port), encoding.text_or_null(None)
            is_away = broker.broker_id not in brokers.connected_ids
            parts += bytes((is_away,)) if version >= 2 else b"", encoding.end
        return (b"".join((*parts, OPERATIONS_UNKNOWN, encoding.end)),)

    async def init_producer_id(self, request: Request) -> Sequence[bytes]:
        """Return the answer to an InitProducerId: always a new producer, since a client asks again only after it lost its state."""
        body: InitProducerId = request.body
        code, producer_id, epoch = Code.NONE, NO_PRODUCER, -1
        if body.transactional_id is not None:
            code = Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        else:
            try:
                # A follower forwards this request, and the leader does not check it again.
                await request.caller.catch_up(catch_up(self._log, self._limits.read_timeout_s))
                access = request.caller.enter(request.api)
                if access is not None:
                    await access.check_some()
                async with write_deadline(self._limits.write_timeout_s):
                    producer_id, epoch = await self._log.open_producer_by_leader(), 0
            except DistlogError as error:
                code = coordinator_code_of(error)
        encoding = request.encoding
        head = INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE
        answer = PRODUCER.pack(request.note(code), producer_id, epoch)
        return (b"".join((*head, answer, encoding.end)),)


# --- Features that distlog does not have -----------------------------------------------------------

NO_ERROR = INT16.pack(Code.NONE)


async def list_partition_reassignments(request: Request) -> Sequence[bytes]:
    """Answer that no partition is moving: every member has a copy of each."""
    encoding = request.encoding
    return _answer(request, encoding.text_or_null(None), encoding.count(0))


async def describe_client_quotas(request: Request) -> Sequence[bytes]:
    """Answer that no client has a quota."""
    encoding = request.encoding
    return _answer(request, encoding.text_or_null(None), encoding.count(0))


async def list_transactions(request: Request) -> Sequence[bytes]:
    """Answer that there are no transactions, and no unknown state filters."""
    encoding = request.encoding
    return _answer(request, encoding.count(0), encoding.count(0))


def _answer(request: Request, *parts: bytes) -> Sequence[bytes]:
    end = request.encoding.end
    head = INT32.pack(request.correlation_id), end, NO_THROTTLE, NO_ERROR
    return (b"".join((*head, *parts, end)),)

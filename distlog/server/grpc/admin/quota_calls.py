"""The calls of `ClusterService` about quotas."""

from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.cluster.access.quotas import check_new_quota
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.server.common.deadlines import FIRST_CATCH_UP_S, confirm_if_possible, write_deadline
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import Meters
from distlog.server.grpc.handling.context import Call
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import KEYS, QuotaEntity, Rates


class QuotaCalls:
    """One method for each rpc."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits, meters: Meters) -> None:
        self._log = log
        self._limits = limits
        self._meters = meters

    async def set(self, request: log_pb2.SetQuotaRequest, call: Call) -> log_pb2.SetQuotaResponse:
        """Set and remove limits of one entity."""
        quota: Any = request.quota
        values = (float(getattr(quota, key)) if quota.HasField(key) else None for key in KEYS)
        command = ChangeQuota(QuotaEntity(quota.subject, quota.client_id), tuple(values))
        check_new_quota(command)
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.writes.execute(lambda: command)
        return log_pb2.SetQuotaResponse()

    async def list(
        self, request: log_pb2.ListQuotasRequest, call: Call
    ) -> log_pb2.ListQuotasResponse:
        """List the quotas."""
        await confirm_if_possible(self._log, FIRST_CATCH_UP_S)
        table = self._log.quotas.current
        return log_pb2.ListQuotasResponse(
            quotas=[quota_message(*entity, rates) for entity, rates in table.items()]
        )

    async def usage(
        self, request: log_pb2.GetQuotaUsageRequest, call: Call
    ) -> log_pb2.GetQuotaUsageResponse:
        """List the usage of this node's active clients."""
        response = log_pb2.GetQuotaUsageResponse()
        for each in self._meters.usage():
            if not any(each.rates):
                continue
            written, read, time_s, throttled_s = each.rates
            response.clients.add(
                quota=quota_message(each.subject, each.client_id, each.limits),
                write_rate=round(written),
                read_rate=round(read),
                time_percentage=100 * time_s,
                throttled_percentage=100 * throttled_s,
            )
        return response


def quota_message(subject: str, client_id: str, rates: Rates) -> log_pb2.Quota:
    written, read, percentage = rates
    return log_pb2.Quota(
        subject=subject,
        client_id=client_id,
        producer_byte_rate=int(written) or None,
        consumer_byte_rate=int(read) or None,
        request_percentage=percentage or None,
    )

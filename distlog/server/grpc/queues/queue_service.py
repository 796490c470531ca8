"""The service `log.v1.Queues`, on top of `cluster.queues`."""

from collections.abc import Callable

from distlog.cluster.queues.dispatch import Member
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.server.common.gate import Access
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.calls import OpenStreams
from distlog.server.grpc.handling.context import StreamContext
from distlog.server.grpc.handling.read_budget import ReadBudget, client_of
from distlog.server.grpc.queues.job_calls import JobCalls
from distlog.server.grpc.queues.queue_admin_calls import QueueAdminCalls
from distlog.server.grpc.queues.work_call import WorkCall


class QueueService:
    """One method for each rpc."""

    def __init__(
        self,
        log: ReplicatedLog,
        limits: ServerLimits,
        streams: OpenStreams,
        read_budget: ReadBudget,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._log = log
        self._limits = limits
        self._streams = streams
        self._read_budget = read_budget
        # The present stream of each member.
        self._calls: dict[Member, WorkCall] = {}
        jobs = JobCalls(log, limits, read_budget, random_bytes)
        admin = QueueAdminCalls(log, limits)
        self.take_jobs = jobs.take_jobs
        self.settle_jobs = jobs.settle_jobs
        self.list_queues = admin.list_queues
        self.describe_queue = admin.describe_queue
        self.list_jobs = admin.list_jobs
        self.change_jobs = admin.change_jobs
        self.configure_queue = admin.configure_queue
        self.reset_queue = admin.reset_queue
        self.delete_queue = admin.delete_queue
        self.redrive_queue = admin.redrive_queue
        self.mirror_queue = admin.mirror_queue

    async def work(self, access: Access, context: StreamContext) -> None:
        """Serve one worker until it leaves."""
        async with self._streams.open_tail():
            with self._read_budget.reader(client_of(context)) as reader:
                await WorkCall(self._log, self._limits, self._calls, access, context, reader).run()

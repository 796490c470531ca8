"""A read and a cancellation name the open transaction that holds their record back."""

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import LogStub, QueuesStub
from distlog.errors import NoLeader, OffsetOutOfRange
from distlog.records.partitions import TopicPartition
from distlog.security.policy import Permission
from distlog.server.common.limits import ServerLimits
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.running import run_by
from tests.support.secured_server import secured


async def hold_back(node) -> None:
    """Leave offset 0 readable.  The transaction has offset 1, and offset 2 is behind it."""
    await node.append(b"readable")
    await node.append(b"open")
    node.open_transaction("shop", "default")
    await node.append(b"mine")


@pytest.mark.parametrize(("subject", "shown"), [("operator", "shop"), ("reader", "")])
async def test_errors_name_a_transaction_that_the_caller_may_describe(subject, shown):
    rules = [Permission("operator", "*", "*")]
    rules += [Permission("reader", each, "consume") for each in ("default", "group:q")]
    async with secured(rules) as server:
        await hold_back(server.node)
        admin = server.node.log.queue_admin
        await admin.configure("q", {"share.isolation.level": "read_committed"})
        await admin.reset("q", {TopicPartition("default", 0): 0})
        read = LogStub(server.channel(subject)).Consume
        change = QueuesStub(server.channel(subject)).ChangeJobs
        cancel = log_pb2.ChangeJobsRequest(
            group="q", change=log_pb2.JOB_CHANGE_CANCEL, jobs=[{"offset": 2}]
        )
        for call, kind in (
            (read(log_pb2.ConsumeRequest(offset=2)), OffsetOutOfRange),
            (change(cancel), NoLeader),
        ):
            refused = await refusal(call)
            error = refused.error
            text = refused.text
            assert (type(error), error.transactional_id) == (kind, shown)
            assert "2 is behind an open transaction" in text
            assert ("shop" in text) == bool(shown)
            assert "no leader" not in text
        beyond = await refusal(read(log_pb2.ConsumeRequest(offset=3)))
        assert beyond.error.transactional_id is None


@run_by(serve, limits=ServerLimits(read_timeout_s=0.05))
async def test_wait_that_ends_at_the_node_names_the_transaction(server: Serving):
    await hold_back(server.node)
    request = log_pb2.ConsumeRequest(offset=2, min_offset=2)
    error = (await refusal(server.log.Consume(request))).error
    assert isinstance(error, NoLeader)
    assert "offset 2 is behind an open transaction, 'shop'" in str(error)

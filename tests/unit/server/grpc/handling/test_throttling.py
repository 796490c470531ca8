"""A quota slows only its own client, and says so."""

import pytest

from distlog.api.bundles import BUNDLE_SIZE_MAX
from distlog.api.log.v1 import log_pb2
from distlog.client import Client
from distlog.errors import QuotaExceeded
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import QuotaEntity
from tests.support.grpc_server import refusal, serve
from tests.support.running import run_by
from tests.unit.server.grpc.producing import bundle, next_responses, request

RATE = 1000


async def limit_writes(server):
    await server.node.log.admin.by_leader(ChangeQuota(QuotaEntity("*", ""), (RATE, 0, 0)))


@run_by(serve)
async def test_pause_comes_after_the_whole_bundle(server):
    await limit_writes(server)
    stream = server.log.ProduceBatch()
    await stream.write(request(b"first", wants_bundles=True))
    assert (await stream.read()).bundle_size_max == BUNDLE_SIZE_MAX
    # A pause after each of these parts would exceed the test's time.
    await stream.write(bundle(*[request(bytes(20 * RATE))] * 50))
    assert len(await next_responses(stream, 50)) == 50
    budget = server.listener.budget
    await server.node.until(lambda: budget.small.size + budget.large.size == 0)


@run_by(serve)
async def test_call_that_cannot_wait_names_its_quota(server):
    await limit_writes(server)
    await server.log.Produce(log_pb2.ProduceRequest(record=bytes(500 * RATE)))
    refused = await refusal(server.log.Produce(log_pb2.ProduceRequest(record=b"x"), timeout=20))
    assert isinstance(refused.error, QuotaExceeded)
    retried = []
    async with Client(f"127.0.0.1:{server.port}", timeout_s=2, on_retry=retried.append) as client:
        with pytest.raises(QuotaExceeded, match="producer_byte_rate"):
            async with client.transaction() as transaction:
                transaction.produce("default", b"x")
    assert {type(error) for error in retried} == {QuotaExceeded}
    assert server.node.high_watermark() == 1

"""AppendMirrored, and the other gRPC calls on a mirror topic."""

from collections.abc import Awaitable
from random import Random
from typing import Any

import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import ClusterStub
from distlog.api.record_size import size_metadata
from distlog.errors import causes
from distlog.records.kafka import KafkaRecord, records_of
from distlog.records.kafka.control import control_batch
from distlog.records.kafka.mirrored import BATCH_COUNT_MAX
from distlog.security.policy import Permission
from distlog.server.common.limits import TOPIC_RECORD_SIZE_MAX
from distlog.state.commands import ChangeQuota
from distlog.state.configs import MIRROR_SOURCE, MIRROR_SYNCED
from distlog.state.quotas import WRITE, QuotaEntity
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.mirrored import (
    MIRROR_CONFIGS,
    OLD_MS,
    batches_of,
    record_at,
    request_of,
    source_records,
)
from tests.support.one_node import TIMESTAMP_MS
from tests.support.running import run_by
from tests.support.secured_server import secured


async def create(server: Serving, configs: dict[str, str] | None = None) -> None:
    request = log_pb2.CreateTopicRequest(topic="copy", configs=MIRROR_CONFIGS | (configs or {}))
    await server.cluster.CreateTopic(request)


def append(server: Serving, batches: list[bytes], **fields: Any) -> Awaitable[Any]:
    return server.cluster.AppendMirrored(request_of(batches, **fields))


def stored(server: Serving) -> list[KafkaRecord]:
    return [each for batch in server.node.batches("copy") for each in records_of(batch)]


@run_by(serve)
async def test_records_keep_offsets_and_times(server: Serving) -> None:
    await create(server)
    records = source_records(Random(1), 300, first_offset=10**10)
    await append(server, batches_of(records, batch_size=200, codec=1), start_offset=10**10)
    assert stored(server) == records
    assert server.node.log.reads.topic("copy").partitions[0].start_offset == 10**10
    assert server.node.state.appended_record_count == 300


@run_by(serve)
async def test_rules_of_the_topic_do_not_apply(server: Serving) -> None:
    rules = {"max.message.bytes": "10", "message.timestamp.difference.max.ms": "1"}
    await create(server, rules | {"cleanup.policy": "compact"})
    records = [
        record_at(0)._replace(key=None),
        record_at(1, -1)._replace(value=bytes(TOPIC_RECORD_SIZE_MAX)),
        record_at(2, 2 * TIMESTAMP_MS),
    ]
    await append(server, batches_of(records))
    assert stored(server) == records


@run_by(serve)
async def test_append_time_is_the_sources(server: Serving) -> None:
    await create(server, {"message.timestamp.type": "LogAppendTime"})
    await append(server, batches_of([record_at(3)], append_time=OLD_MS))
    assert stored(server) == [record_at(3)]


@run_by(serve)
async def test_invalid_request_stores_nothing(server: Serving) -> None:
    await create(server)
    gap = control_batch(1)
    large = batches_of([record_at(0)._replace(value=bytes(8 << 20))])
    for batches, fields, error_class in (
        ([], {}, errors.InvalidRequest),
        ([gap] * (BATCH_COUNT_MAX + 1), {}, errors.InvalidRequest),
        ([*[gap] * 40, b"junk"], {}, errors.InvalidRequest),
        ([gap, *large], {}, errors.RecordTooLarge),
        ([gap, gap], {"expected_offset": 1}, errors.OffsetMismatch),
        ([gap, gap], {"expected_offset": (1 << 64) - 1}, errors.InvalidRequest),
        ([gap], {"source": "s" * 100_000}, errors.InvalidRequest),
        ([gap], {"partition": 1}, errors.PartitionNotFound),
    ):
        assert type((await refusal(append(server, batches, **fields))).error) is error_class
        assert server.node.high_watermark("copy") == 0
    await append(server, [gap] * BATCH_COUNT_MAX)


@run_by(serve)
async def test_source_must_match(server: Serving) -> None:
    await create(server)
    for fields in ({"source": "other"}, {"topic": "default"}, {"topic": "default", "source": ""}):
        refused = await refusal(append(server, [control_batch(1)], **fields))
        assert refused.error.cause == causes.MIRROR_SOURCE_DIFFERS


@run_by(serve)
async def test_promotion_is_final_and_allows_writes(server: Serving) -> None:
    def configure(**fields: Any) -> Awaitable[Any]:
        return server.cluster.ConfigureTopic(log_pb2.ConfigureTopicRequest(topic="copy", **fields))

    await create(server)
    await append(server, [control_batch(7)])
    write = log_pb2.ProduceRequest(topic="copy", record=b"new")
    assert (await refusal(server.log.Produce(write))).error.cause == causes.TOPIC_IS_MIRROR
    await configure(configs=MIRROR_CONFIGS | {MIRROR_SYNCED: "9"}, partition_count=2)
    await server.cluster.TrimTopic(
        log_pb2.TrimTopicRequest(topic="copy", partition=0, start_offset=3)
    )
    assert server.node.log.reads.settings("copy").configs.mirror_synced_ms == 9
    for _ in range(2):
        await configure(reset_configs=[MIRROR_SOURCE])
        pairs = server.node.log.reads.settings("copy").configs.pairs
        assert pairs == (("distlog.mirror.promoted.ms", "1700000000000"),)
    assert (await server.log.Produce(write)).offset == 7
    for configs in (MIRROR_CONFIGS, {MIRROR_SYNCED: "9"}):
        refused = await refusal(configure(configs=configs))
        assert refused.error.cause == causes.MIRROR_SOURCE_DIFFERS


@run_by(serve)
async def test_deposed_leader_gives_no_final_refusal(server: Serving) -> None:
    await create(server)
    server.node.read_index.refuse(errors.NoLeader("an election is under way", 0.1))
    write = log_pb2.ProduceRequest(topic="copy", record=b"new")
    for call in (server.log.Produce(write), append(server, [control_batch(1)], source="other")):
        assert isinstance((await refusal(call)).error, errors.NoLeader)


@pytest.mark.parametrize("metadata", [(), size_metadata(1 << 20)])
@run_by(serve)
async def test_call_uses_write_budget_and_quota(server: Serving, *, metadata: Any) -> None:
    await create(server)
    await server.node.log.admin.by_leader(ChangeQuota(QuotaEntity("*"), (1000.0, 0.0, 0.0)))
    budget = server.listener.budget
    holder_counts = []
    server.node.calls["writes.append_mirrored"].before_next(
        lambda: holder_counts.append(budget.holder_count)
    )
    request = request_of(batches_of([record_at(0)._replace(value=bytes(500_000))]))
    await server.cluster.AppendMirrored(request, metadata=metadata)
    assert holder_counts == [1]
    assert server.listener.services.meters.find("", "").debt_s(WRITE) > 1


@pytest.mark.usefixtures("both_ways")
async def test_call_needs_both_rights_and_only_denials_are_audited() -> None:
    rules = [Permission(each, "copy", "produce") for each in ("writer", "root")]
    rules += [Permission(each, "copy", "administer") for each in ("keeper", "root")]
    async with secured(rules) as server:
        root = ClusterStub(server.channel("root"))
        await root.CreateTopic(log_pb2.CreateTopicRequest(topic="copy", configs=MIRROR_CONFIGS))
        server.audit.notes.clear()
        request = request_of(batches_of([record_at(4)._replace(value=bytes(2 << 20))]))
        for subject, missing in (("writer", "administer"), ("keeper", "produce")):
            refused = await refusal(ClusterStub(server.channel(subject)).AppendMirrored(request))
            assert refused.error.action == missing
        await root.AppendMirrored(request)
        assert server.node.high_watermark("copy") == 5
        assert [each["outcome"] for each in server.audit.notes] == ["DENIED", "DENIED"]

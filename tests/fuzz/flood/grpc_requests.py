"""A generator for each gRPC call, by the full name of its method.

A generator returns the fields of the request, or a list of them for a stream of requests.
"""

from collections.abc import Callable
from typing import Any

from google.protobuf.message_factory import GetMessageClass

from distlog.api.bundles import BUNDLE_COUNT_MAX
from distlog.api.log.v1 import log_pb2
from distlog.records.block import Block
from distlog.records.kafka.mirrored import BATCH_COUNT_MAX
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.queues.work_call import NAMED_COUNT_MAX
from distlog.server.grpc.services import CLUSTER, GROUPS, HEALTH, LOG, QUEUES, REFLECTION, SCHEMAS
from distlog.state.groups.limits import SESSIONS
from tests.fuzz.flood.draw import GROUP_NAME_SIZE_MAX, Draw
from tests.support.mirrored import SOURCE, batches_of, record_at

Fields = dict[str, Any]
METHODS = {
    method.full_name: method
    for service in (LOG, CLUSTER, GROUPS, QUEUES, SCHEMAS, HEALTH, REFLECTION)
    for method in service.methods
}
LIMITS = ServerLimits()
RULE_COUNT_MAX = 1000
# gRPC's texts have no limit but that of the message.
LONG = 400_000
MIRROR_TOPIC = "mirror"
INDEXED_TOPIC = "indexed"


def grpc_messages(name: str, draw: Draw) -> list[bytes]:
    """Return the requests of one call."""
    fields = GRPC[name](draw)
    make = GetMessageClass(METHODS[name].input_type)
    requests = fields if isinstance(fields, list) else [fields]
    return [make(**each).SerializeToString() for each in requests]


def wanted_move(draw: Draw) -> Fields:
    shards = (0, 1, 16, 2**32 - 1)
    chosen = draw.choice({"topics": [draw.topic()]}, {"drained_shard": draw.choice(*shards)})
    return {"move": {**chosen, "target": draw.choice(*shards)}}


def nothing(draw: Draw) -> Fields:
    return {}


# --- Records
# ---------------------------------------------------------------------------------------


def _partition(draw: Draw, number: int = 0) -> Fields:
    return {"topic": draw.topic(number), "partition": draw.unsigned(draw.partition(number))}


def append_mirrored(draw: Draw) -> Fields:
    batches = batches_of([record_at(1 << 31)], codec=draw.choice(0, 1))
    return {
        "topic": draw.choice(MIRROR_TOPIC, draw.topic()),
        "partition": draw.unsigned(0),
        "source": draw.choice(SOURCE, "", "s" * LONG),
        "expected_offset": draw.unsigned(0, 64),
        "start_offset": draw.unsigned(0, 64),
        "batches": draw.each(lambda _number: draw.choice(*batches), BATCH_COUNT_MAX),
    }


def _partitions(draw: Draw) -> list[Fields]:
    return draw.each(lambda number: _partition(draw, number), SESSIONS.named_count_max)


def _producer(draw: Draw) -> Fields:
    stamp = {
        "producer_id": draw.unsigned(1, 64),
        "producer_epoch": draw.unsigned(0),
        "sequence": draw.unsigned(0, 64),
        "partition_count": draw.unsigned(0),
    }
    return draw.choice({}, stamp)


def _record(draw: Draw, number: int = 0) -> Fields:
    size = draw.choice(6, 0, LIMITS.record_size_max - 1) if number < 4 else 6
    offset = draw.choice(None, draw.unsigned(0, 64))
    return (
        _partition(draw, number)
        | _producer(draw)
        | {"record": bytes(size), "expected_offset": offset}
    )


def produce(draw: Draw) -> Fields:
    headers = draw.each(lambda number: {"name": draw.text(f"h{number}"), "value": b"v"})
    return _record(draw) | {"key": draw.data(b"key", LONG), "headers": headers}


def produce_batch(draw: Draw) -> list[Fields]:
    records = draw.each(lambda _: draw.data(b"record", LONG))
    # Each record takes eight bytes more in a block.
    full = [bytes(LIMITS.batch_size_max // 4 - 8)] * 4
    block = Block.from_records(draw.choice(records, records, records, full)).encode()
    fields = {"block": bytes(block), "traceparent": draw.text("")}
    first = _partition(draw) | _producer(draw) | fields | {"wants_bundles": True}
    return [first, {"bundle": draw.each(lambda n: _bundled(draw, n), BUNDLE_COUNT_MAX)}]


def _bundled(draw: Draw, number: int) -> bytes:
    block = Block.from_records([b"record"]).encode()
    return log_pb2.ProduceBatchRequest(block=block, **_partition(draw, number)).SerializeToString()


def consume(draw: Draw) -> Fields:
    return _partition(draw) | {
        "offset": draw.unsigned(0, 64),
        "consistency": draw.signed(0),
        "min_offset": draw.choice(None, draw.unsigned(0, 64)),
    }


# --- Topics, users and rules
# -----------------------------------------------------------------------


def _settings(draw: Draw) -> Fields:
    return {
        "segment_size_max": draw.unsigned(draw.choice(0, 4096, 1 << 30), 64),
        "segment_record_count_max": draw.unsigned(draw.choice(0, 16), 64),
        "retention_size": draw.unsigned(0, 64),
        "retention_age_ms": draw.unsigned(0, 64),
        "record_size_max": draw.unsigned(draw.choice(0, LIMITS.topic_record_size_max), 64),
    }


def change_policy(draw: Draw) -> Fields:
    def rule(number: int) -> Fields:
        subject = draw.new_name(number, 255)
        action = draw.text(draw.choice("consume", "deny-consume"))
        permission = {"topic": draw.new_name(number), "action": action}
        return {"subject": subject} | draw.choice(permission, {"role": draw.new_name(number + 1)})

    rules = draw.each(rule, RULE_COUNT_MAX)
    return {"add": rules, "remove": rules[1::2], "force": draw.flag()}


def set_user(draw: Draw) -> Fields:
    credential = {
        "mechanism": draw.text("SCRAM-SHA-256"),
        "iterations": draw.unsigned(4096),
        "salt": draw.data(bytes(8), 256),
        "stored_key": draw.data(bytes(32), LONG),
        "server_key": bytes(32),
    }
    return {"user": draw.new_name(0, 255), "credentials": [credential]}


# --- Consumer groups
# -------------------------------------------------------------------------------


def _sender(draw: Draw) -> Fields:
    return {
        "group": draw.member.group if draw.member.member_id else draw.group(),
        "member_id": draw.text(draw.member.member_id, LONG),
        "generation": draw.unsigned(max(draw.member.generation, 0)),
    }


def attend_group(draw: Draw) -> Fields:
    return {
        "group": draw.new_name(0, GROUP_NAME_SIZE_MAX),
        "member_id": draw.text("member", GROUP_NAME_SIZE_MAX),
        "client_id": draw.text("flood", GROUP_NAME_SIZE_MAX),
        "number": draw.unsigned(1, 64),
        "generation": draw.unsigned(0),
        "session_timeout_ms": draw.unsigned(draw.choice(10_000, 1000, 1_800_000)),
        "release_timeout_ms": draw.unsigned(1000),
        "topics": draw.each(draw.topic, SESSIONS.named_count_max),
        "held": draw.choice([], _partitions(draw)),
    }


def work(draw: Draw) -> list[Fields]:
    def jobs() -> Fields:
        offsets = draw.each(lambda number: draw.unsigned(number, 64), NAMED_COUNT_MAX)
        return {"partition_id": draw.unsigned(draw.choice(0, 1, 2), 64), "offsets": offsets}

    join = {
        "group": draw.new_name(0, GROUP_NAME_SIZE_MAX),
        "member_id": draw.text("member", GROUP_NAME_SIZE_MAX),
        "topics": draw.each(draw.topic, 100),
        "configs": {"share.auto.offset.reset": draw.text("earliest", LONG)},
        "held": [jobs()],
    }
    outcomes = {
        "jobs": jobs(),
        "action": draw.choice(*range(6)),
        "delay_ms": draw.unsigned(0, 64),
        "reason": draw.text("failed", LONG),
    }
    return [
        {"join": join, "job_count_max": draw.unsigned(10, 64)},
        {"outcomes": [outcomes], "renews": True, "leaves": draw.choice(True, False)},
    ]


def _offer(draw: Draw) -> Fields:
    def reference(number: int) -> Fields:
        return {
            "name": draw.text("R", LONG),
            "subject": draw.group(number),
            "version": draw.signed(1),
        }

    references = draw.choice([], draw.each(reference, 101))
    schema = {"text": draw.text('"int"', LONG), "references": references}
    return {"subject": draw.group(), "schema": schema}


def _queue(draw: Draw) -> Fields:
    return {"group": draw.text("queue", GROUP_NAME_SIZE_MAX)}


def mirror_queue(draw: Draw) -> Fields:
    def topic(_number: int) -> Fields:
        return {
            "topic": draw.choice(MIRROR_TOPIC, draw.topic()),
            "source": draw.text(SOURCE),
            "offsets": {draw.unsigned(0, 32): draw.unsigned(0, 64)},
            "drops": draw.flag(),
            "only_back": draw.flag(),
        }

    return {
        "group": draw.text("copied-queue", GROUP_NAME_SIZE_MAX),
        "configs": {"share.delivery.count.limit": draw.text("3", LONG)},
        "topics": draw.each(topic),
        "dry_run": draw.flag(),
    }


def commit_offsets(draw: Draw) -> Fields:
    offsets = [
        each | {"offset": draw.unsigned(0, 64), "metadata": draw.text("", 4096)}
        for each in _partitions(draw)
    ]
    flags = {"only_forward": draw.flag(), "mirrored": draw.flag()}
    return _sender(draw) | {"offsets": offsets} | flags


def transact(draw: Draw) -> Fields:
    def append(number: int) -> Fields:
        record = {"value": draw.data(b"record", 1000), "key": b"key" if number else None}
        contents = draw.choice(
            {"records": [record]}, {"block": Block.from_records([b"r"]).encode()}
        )
        expected = {"expected_offset": draw.choice(None, None, draw.unsigned(0, 64))}
        return _partition(draw, number) | stamp | contents | expected

    stamp = _producer(draw)
    return {"appends": draw.each(append, 256), "commit": draw.choice({}, commit_offsets(draw))}


def transact_if(draw: Draw) -> Fields:
    def condition(_number: int) -> Fields:
        return {"append": draw.unsigned(0), "key": key, "if_offset": draw.signed(-1, 64)}

    key = draw.data(b"key", 100_000)
    own = {"appends": [{"topic": INDEXED_TOPIC, "records": [{"key": key}]}]}
    return draw.choice(own, transact(draw)) | {
        "conditions": draw.each(condition, 2000),
        "wait_max_ms": draw.unsigned(0),
    }


def consume_key(draw: Draw) -> Fields:
    return draw.choice({"topic": INDEXED_TOPIC}, _partition(draw)) | {
        "key": draw.data(b"key", 100_000),
        "offset": draw.unsigned(0, 64),
        "latest_only": draw.flag(),
        "from_earliest": draw.flag(),
        "wait_max_ms": draw.unsigned(0),
        "consistency": draw.signed(0),
    }


def reset_offsets(draw: Draw) -> Fields:
    target = draw.choice(
        {"earliest": True},
        {"latest": True},
        {"timestamp_ms": draw.signed(0, 64)},
        {"offset": draw.unsigned(0, 64)},
    )
    partitions = [each["partition"] for each in _partitions(draw)]
    return target | {"group": draw.group(), "topic": draw.topic(), "partitions": partitions}


GRPC: dict[str, Callable[[Draw], Fields | list[Fields]]] = {
    "log.v1.Log.Produce": produce,
    "log.v1.Log.ProduceStream": lambda draw: draw.each(lambda n: _record(draw, n), 10_000),
    "log.v1.Log.ProduceBatch": produce_batch,
    "log.v1.Log.Transact": transact,
    "log.v1.Log.TransactIf": transact_if,
    "log.v1.Log.ConsumeKey": consume_key,
    "log.v1.Log.Consume": consume,
    "log.v1.Log.ConsumeStream": consume,
    "log.v1.Log.ConsumeRecords": consume,
    "log.v1.Log.ConsumeBatch": lambda draw: (
        consume(draw)
        | {
            "attributes_known": draw.unsigned(0),
            "counts_partitions": draw.flag(),
            "wants_runs": draw.flag(),
        }
    ),
    "log.v1.Log.OffsetForTime": lambda draw: (
        _partition(draw) | {"timestamp_ms": draw.signed(0, 64)}
    ),
    "log.v1.Log.OpenProducer": lambda draw: {
        "producer_id": draw.unsigned(0, 64),
        "topic": draw.topic(),
    },
    "log.v1.Log.GetServers": nothing,
    "log.v1.Cluster.Status": nothing,
    "log.v1.Cluster.Members": nothing,
    "log.v1.Cluster.ListTopics": nothing,
    "log.v1.Cluster.DescribeTopic": lambda draw: {"topic": draw.topic()},
    "log.v1.Cluster.WatchTopic": lambda draw: {"topic": draw.topic()},
    "log.v1.Cluster.CreateTopic": lambda draw: (
        _settings(draw) | {"topic": draw.new_name(0), "partition_count": draw.unsigned(1)}
    ),
    "log.v1.Cluster.ConfigureTopic": lambda draw: _settings(draw) | {"topic": draw.topic()},
    "log.v1.Cluster.TrimTopic": lambda draw: (
        _partition(draw) | {"start_offset": draw.unsigned(0, 64)}
    ),
    "log.v1.Cluster.AppendMirrored": append_mirrored,
    "log.v1.Cluster.AddPartitions": lambda draw: {
        "topic": draw.topic(),
        "partition_count": draw.unsigned(draw.partition_count + 1),
    },
    "log.v1.Cluster.DeleteTopic": lambda draw: {
        "topic": draw.choice("spare", draw.new_name(0)),
        "topic_id": draw.unsigned(0, 64),
    },
    "log.v1.Cluster.TransferLeadership": lambda draw: {"node_id": draw.text("", LONG)},
    # These three name no member: an administrator who removes nodes may stop them.
    "log.v1.Cluster.AddMember": lambda draw: {
        "node_id": draw.new_name(0, 64),
        "peer_address": draw.text("absent") + f":{draw.unsigned(8401, 16)}",
    },
    "log.v1.Cluster.RemoveMember": lambda draw: {
        "node_id": draw.new_name(0, 64),
        "force": draw.flag(),
        "cluster_id": draw.text("", LONG),
        "directory_id": draw.text("", LONG),
    },
    "log.v1.Cluster.Leave": lambda draw: {"node_id": draw.new_name(0, LONG)},
    "log.v1.Cluster.SetTarget": lambda draw: {
        "voter_count": draw.choice(0, 3, 32, 33, (1 << 32) - 1)
    },
    "log.v1.Cluster.GetPolicy": nothing,
    "log.v1.Cluster.ChangePolicy": change_policy,
    "log.v1.Cluster.SetUser": set_user,
    "log.v1.Cluster.RemoveUser": lambda draw: {"user": draw.text("spare", LONG)},
    "log.v1.Cluster.ListUsers": nothing,
    "log.v1.Cluster.SetQuota": lambda draw: {
        # So high that all requests are metered, and none waits.
        "quota": {
            "subject": draw.text("*", LONG),
            "client_id": draw.choice("", "*"),
            "producer_byte_rate": draw.choice(0, 1 << 50, (1 << 64) - 1),
        }
    },
    "log.v1.Cluster.ListQuotas": nothing,
    "log.v1.Cluster.GetQuotaUsage": nothing,
    "log.v1.Cluster.WhoAmI": nothing,
    "log.v1.Cluster.ListShards": nothing,
    "log.v1.Cluster.DescribeMove": nothing,
    "log.v1.Cluster.PlanMove": wanted_move,
    "log.v1.Cluster.StartMove": wanted_move,
    "log.v1.Cluster.CancelMove": lambda draw: {"move_id": draw.choice(0, 1, 2**64 - 1)},
    "log.v1.Cluster.ResumeMove": lambda draw: {"move_id": draw.choice(0, 1, 2**64 - 1)},
    "log.v1.Cluster.SetDraining": lambda draw: {
        "shard": draw.choice(0, 1, 16, 2**32 - 1),
        "is_draining": draw.choice(False, True),
    },
    "log.v1.Cluster.DiscardStaleCopies": lambda draw: {"number": draw.choice(0, 1, 16, 2**32 - 1)},
    "log.v1.Cluster.RemoveShard": lambda draw: {"number": draw.choice(0, 1, 16, 2**32 - 1)},
    "log.v1.Cluster.ReplaceShard": lambda draw: {
        "number": draw.choice(0, 1, 16, 2**32 - 1),
        "plan_id": draw.text("", LONG),
        "allow_empty_partitions": draw.choice(False, True),
    },
    "log.v1.Cluster.ListTransactions": lambda draw: {"topic": draw.choice("", draw.topic())},
    "log.v1.Cluster.DescribeTransaction": lambda draw: {
        "transactional_id": draw.text(draw.producer[0], LONG)
    },
    "log.v1.Cluster.AbortTransaction": lambda draw: {
        "transactional_id": draw.text(draw.producer[0], LONG)
    },
    "log.v1.Cluster.Backup": lambda draw: draw.each(
        lambda number: {
            # The two steps of a pause come first.
            "step": draw.signed(5 + number if number < 2 else number % 5),
            "segment": draw.unsigned(0, 64),
            "position": draw.unsigned(0, 64),
        },
        100,
    ),
    "log.v1.Groups.AttendGroup": attend_group,
    "log.v1.Queues.Work": work,
    "log.v1.Groups.LeaveGroup": lambda draw: {
        name: value for name, value in _sender(draw).items() if name != "generation"
    },
    "log.v1.Groups.CommitOffsets": commit_offsets,
    "log.v1.Groups.FetchOffsets": lambda draw: (
        _sender(draw) | {"partitions": _partitions(draw), "begin_at_end": draw.flag()}
    ),
    "log.v1.Groups.DeleteOffsets": lambda draw: {
        "group": draw.group(),
        "partitions": _partitions(draw),
    },
    "log.v1.Groups.ResetOffsets": reset_offsets,
    "log.v1.Groups.ListGroups": nothing,
    "log.v1.Groups.DescribeGroup": lambda draw: {"group": draw.group()},
    "log.v1.Groups.DeleteGroup": lambda draw: {"group": draw.group()},
    "log.v1.Queues.TakeJobs": lambda draw: (
        _queue(draw) | {"topic": draw.topic(0), "count_max": draw.unsigned(10, 32)}
    ),
    "log.v1.Queues.SettleJobs": lambda draw: (
        _queue(draw)
        | {
            "receipts": draw.each(lambda number: draw.text(f"take-{0:024}.1.{number}", LONG), 100),
            "action": draw.choice(*range(7)),
            "delay_ms": draw.unsigned(0, 64),
        }
    ),
    "log.v1.Queues.ListQueues": nothing,
    "log.v1.Queues.DescribeQueue": _queue,
    "log.v1.Queues.ListJobs": lambda draw: (
        _queue(draw) | {"count_max": draw.unsigned(200, 32), "cursor": draw.text("1:t:0:0", LONG)}
    ),
    "log.v1.Queues.ChangeJobs": lambda draw: (
        _queue(draw)
        | {
            "change": draw.choice(1, 2, 3, 0, 4),
            "jobs": draw.each(
                lambda number: {
                    "topic": draw.topic(0),
                    "partition": draw.unsigned(0, 32),
                    "offset": draw.unsigned(number, 64),
                },
                200,
            ),
        }
    ),
    "log.v1.Queues.ConfigureQueue": lambda draw: (
        _queue(draw) | {"configs": {"share.delivery.count.limit": draw.text("3", LONG)}}
    ),
    "log.v1.Queues.ResetQueue": lambda draw: (
        _queue(draw) | {"topic": draw.topic(0), "earliest": True}
    ),
    "log.v1.Queues.DeleteQueue": _queue,
    "log.v1.Queues.RedriveQueue": lambda draw: (
        _queue(draw) | {"ends": {draw.unsigned(1, 64): draw.unsigned(9, 64)}}
    ),
    "log.v1.Queues.MirrorQueue": mirror_queue,
    "log.v1.Schemas.RegisterSchema": lambda draw: (
        _offer(draw)
        | {"schema_id": draw.signed(0), "version": draw.signed(0), "guid": draw.text("")}
    ),
    "log.v1.Schemas.FindSchema": _offer,
    "log.v1.Schemas.CheckSchema": lambda draw: _offer(draw) | {"version": draw.signed(0)},
    "log.v1.Schemas.GetSchema": lambda draw: {
        "subject": draw.group(),
        "version": draw.signed(1),
        "schema_id": draw.signed(0),
        "guid": draw.text(""),
    },
    "log.v1.Schemas.ListSchemas": lambda draw: {
        "prefix": draw.text("", LONG),
        "schema_id": draw.signed(0),
    },
    "log.v1.Schemas.DeleteSchemas": lambda draw: {
        "subject": draw.group(),
        "version": draw.signed(0),
        "is_permanent": draw.flag(),
    },
    "log.v1.Schemas.ConfigureSchemas": lambda draw: {
        "subject": draw.group(),
        "compatibility": draw.text("FULL", LONG),
    },
    "log.v1.Groups.GetOffsetLifetime": nothing,
    "log.v1.Groups.SetOffsetLifetime": lambda draw: {"lifetime_ms": draw.unsigned(1 << 30, 64)},
    "grpc.health.v1.Health.Check": lambda draw: {"service": draw.text("", LONG)},
    "grpc.health.v1.Health.Watch": lambda draw: {"service": draw.text("", LONG)},
    "grpc.health.v1.Health.List": nothing,
    "grpc.reflection.v1alpha.ServerReflection.ServerReflectionInfo": lambda draw: draw.each(
        lambda _: {"file_containing_symbol": draw.text("log.v1.Log", LONG)}, 100
    ),
}

"""Calls by key at a real node: the commands, plain gRPC, librdkafka and the embedded log."""

import json
from importlib.resources import files

import grpc
import pytest
from confluent_kafka import KafkaError, Producer

import distlog as package
from distlog import SyncClient, partition_of_key
from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.cli.main import main
from distlog.errors import KeyChanged, TransactionOpen

INDEXED = {"distlog.key.index.enable": "true"}
KEYS = [b"user %d" % number for number in range(20)]


def kafka_errors(address, topic, value, **settings):
    """Write each of KEYS in a batch of its own, and return the error code of each key."""
    producer = Producer({"bootstrap.servers": address, "batch.num.messages": 1, **settings})
    codes = {}

    def delivered(error, record):
        codes[record.key()] = error and error.code()

    for key in KEYS:
        producer.produce(topic, value, key, on_delivery=delivered)
    assert producer.flush(30) == 0
    return codes


@pytest.mark.parametrize("configs", [INDEXED, {"cleanup.policy": "compact"}])
def test_librdkafka_deletes_a_key_or_is_refused(distlog, configs):
    topic = f"{distlog.topic}-keys"
    with SyncClient(distlog.address) as log:
        log.create_topic(topic, partition_count=4, configs=configs)
        for key in KEYS:
            log.produce(topic, b"private", key=key)
        codes = kafka_errors(distlog.kafka_address, topic, None)
        assert set(codes.values()) == {None, KafkaError.INVALID_RECORD}
        with log.table(topic) as table:
            assert set(table) == {key for key, code in codes.items() if code}
        settings = {"partitioner": "murmur2_random", "compression.type": "zstd"}
        assert not any(kafka_errors(distlog.kafka_address, topic, None, **settings).values())
        for record in log.consume(topic, end="latest"):
            assert record.partition == partition_of_key(record.key, 4)


def test_node_names_an_open_transaction_before_the_client_gives_up(distlog):
    """These calls have no deadline of gRPC, because they may be slow on the line."""
    topic = f"{distlog.topic}-keys"
    with SyncClient(distlog.address) as log:
        log.create_topic(topic, configs=INDEXED)
    producer = Producer({"bootstrap.servers": distlog.kafka_address, "transactional.id": topic})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce(topic, b"v", b"k")
    assert producer.flush(30) == 0
    with SyncClient(distlog.address, timeout_s=2) as log:
        with pytest.raises(TransactionOpen, match=topic):
            log.last_record(topic, b"k")
        with pytest.raises(TransactionOpen, match=topic):
            log.produce(topic, bytes(500_000), key=b"k", if_offset=-1)
    producer.abort_transaction(30)


def test_commands(distlog, tmp_path, capfd):
    def run(*arguments):
        code = main([*arguments, "-t", topic, "--server", distlog.address])
        output, errors = capfd.readouterr()
        return code, output if code == 0 else errors

    topic = f"{distlog.topic}-keys"
    lines = tmp_path / "lines"
    lines.write_text("a\nb\nc\n")
    with SyncClient(distlog.address) as log:
        log.create_topic(topic, partition_count=3, configs=INDEXED)
        _, summary = run("produce", str(lines), "--key", "k", "--if-offset", "-1", "--json")
        assert [json.loads(summary)[each] for each in ("first_offset", "last_offset")] == [0, 2]
        code, problem = run("produce", str(lines), "--key", "k", "--if-offset", "1")
        assert (code, "is at offset 2, not 1" in problem) == (1, True)
        assert "needs --key" in run("produce", str(lines), "--if-offset", "1")[1]
        for flags, expected in (
            ((), "a\nb\nc\n"),
            (("--last", "1"), "c\n"),
            (("--last", "2"), "b\nc\n"),
            (("--from", "1", "-n", "1"), "b\n"),
        ):
            assert run("consume", "--key", "k", *flags) == (0, expected)
        assert run("consume", "--key", "other") == (0, "")
        assert "does not go with --key" in run("consume", "--key", "k", "--follow")[1]
        log.trim_topic(topic, partition=partition_of_key(b"k", 3), start_offset=1)
        assert "give --from start" in run("consume", "--key", "k")[1]
        assert run("consume", "--key", "k", "--from", "start") == (0, "b\nc\n")
        status, problem = run("consume", "--key", "k", "--from", "99")
        assert status
        assert "trimmed" not in problem


def test_plain_grpc_needs_no_hash(distlog):
    topic = f"{distlog.topic}-keys"
    with SyncClient(distlog.address) as log, grpc.insecure_channel(distlog.address) as channel:
        log.create_topic(topic, partition_count=4, configs=INDEXED)
        stub = log_pb2_grpc.LogStub(channel)
        page = stub.ConsumeKey(log_pb2.ConsumeKeyRequest(topic=topic, key=b"k"))
        records = [log_pb2.NewRecord(key=b"k", value=bytes(600_000))] * 3
        append = log_pb2.ProduceBatchRequest(topic=topic, partition=page.partition, records=records)
        condition = log_pb2.KeyCondition(key=b"k", if_offset=-1)
        request = log_pb2.TransactIfRequest(appends=[append], conditions=[condition])
        assert stub.TransactIf(request).base_offsets == [0]
        with pytest.raises(grpc.RpcError) as raised:
            stub.TransactIf(request)
        trailers = dict(raised.value.trailing_metadata())
        assert (trailers["distlog-reason"], trailers["distlog-error-actual"]) == (
            "KEY_CHANGED",
            "2",
        )
        page = stub.ConsumeKey(log_pb2.ConsumeKeyRequest(topic=topic, key=b"k"))
        assert (len(page.records), page.next_offset) == (2, 2)
        assert len(log.history(topic, b"k")) == 3
        wrong = log_pb2.ConsumeKeyRequest(topic=topic, key=b"k", partition=(page.partition + 1) % 4)
        with pytest.raises(grpc.RpcError, match=f"belongs to partition {page.partition}"):
            stub.ConsumeKey(wrong)


@pytest.mark.parametrize("reason", ["KEY_CHANGED", "OFFSET_MISMATCH"])
def test_idempotent_config_retries_no_conflict(distlog, reason):
    """The config's retries would take about 7 s."""
    topic = f"{distlog.topic}-keys"
    config = files("distlog.api.log.v1") / "service-config-idempotent.json"
    options = [("grpc.service_config", config.read_text())]
    with SyncClient(distlog.address) as log:
        log.create_topic(topic, configs=INDEXED)
    append = log_pb2.ProduceBatchRequest(topic=topic, records=[log_pb2.NewRecord(key=b"k")])
    condition = log_pb2.KeyCondition(key=b"k", if_offset=-1)
    if reason == "KEY_CHANGED":
        condition.if_offset = 5
    else:
        append.expected_offset = 5
    request = log_pb2.TransactIfRequest(appends=[append], conditions=[condition])
    with grpc.insecure_channel(distlog.address, options) as channel:
        stub = log_pb2_grpc.LogStub(channel)
        with pytest.raises(grpc.RpcError) as raised:
            stub.TransactIf(request, timeout=5)
    assert dict(raised.value.trailing_metadata()).get("distlog-reason") == reason


def test_embedded_log_builds_its_index_again(tmp_path):
    with package.open(tmp_path) as log:
        log.create_topic("t", partition_count=2, configs=INDEXED)
        offset = log.produce("t", b"1", key=b"k", if_offset=-1)
    with package.open(tmp_path) as log:
        with pytest.raises(KeyChanged):
            log.produce("t", b"2", key=b"k", if_offset=-1)
        log.produce("t", b"2", key=b"k", if_offset=offset)
        assert [each.value for each in log.history("t", b"k")] == [b"1", b"2"]

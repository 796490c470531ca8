"""Produce: accepted batches, and the errors for the others."""

import pytest

from distlog.base.runtime import SystemClock
from distlog.errors import (
    DistlogError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    OutOfSequence,
    ProducerUnknown,
)
from distlog.records.delays import DELIVER_AT
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.queues.table import Position, StoredQueue
from distlog.state.settings import SettingsChange
from tests.support.kafka_batches import GZIP, kafka_batch
from tests.support.kafka_protocol import CLIENT_ID, SIZE, Key, produce_values, request
from tests.support.kafka_server import Serving, serve, until
from tests.support.running import run_by

BATCH = kafka_batch([b"a", b"b"])
YEAR_2200_MS = 7_258_118_400_000
HOUR_MS = 3_600_000


def changed(position: int, value: int) -> bytes:
    batch = bytearray(BATCH)
    batch[position] = value
    return bytes(batch)


@pytest.mark.parametrize(
    ("batch", "code", "problem"),
    [
        (None, Code.INVALID_RECORD, "0 bytes"),
        (BATCH[:40], Code.INVALID_RECORD, "40 bytes"),
        (changed(16, 0), Code.UNSUPPORTED_FOR_MESSAGE_FORMAT, "format 0"),
        (changed(16, 1), Code.UNSUPPORTED_FOR_MESSAGE_FORMAT, "format 1"),
        (changed(-1, 7), Code.CORRUPT_MESSAGE, "checksum"),
        (kafka_batch([b"x" * 5000]), Code.MESSAGE_TOO_LARGE, "limit is 2000"),
        (kafka_batch([b"x" * 9000] * 9, codec=GZIP), Code.MESSAGE_TOO_LARGE, "unpacked"),
        (
            # A fixed time, because the test can run hours after its collection.
            kafka_batch([b"x"], YEAR_2200_MS),
            Code.INVALID_TIMESTAMP,
            "set the clock",
        ),
    ],
    ids=(
        "nothing",
        "cut off",
        "format 0",
        "format 1",
        "checksum",
        "too large",
        "too large when unpacked",
        "from the future",
    ),
)
@run_by(serve, limits=KafkaLimits(batch_size_max=2000, batch_unpacked_size_max=50_000))
async def test_a_bad_batch_fails_alone(
    server: Serving, *, batch: bytes | None, code: Code, problem: str
) -> None:
    await server.node.log.admin.add_partitions("default", 3)
    client = await server.connect()
    values = produce_values({"default": {0: BATCH, 1: batch, 2: BATCH}})
    answer = await client.call(Key.PRODUCE, 9, values)
    first, bad, last = answer.responses[0].partition_responses
    assert (first.error_code, bad.error_code, last.error_code) == (0, code, 0)
    assert problem in bad.error_message
    assert bad.base_offset == -1
    assert server.node.batches("default:1") == []
    assert server.listener.stats.by_api["Produce"].errors == {code: 1}


@run_by(serve)
async def test_timestamps_are_checked_against_the_later_clock(server: Serving) -> None:
    woken_ms = SystemClock().wall_ms() + 48 * HOUR_MS
    # The node distrusts a jump of its clock, and keeps stamping records by the old time.
    server.node.clock.now_ms = woken_ms
    client = await server.connect()
    for ahead_ms, code in ((0, 0), (2 * HOUR_MS, Code.INVALID_TIMESTAMP)):
        values = produce_values({"default": {0: kafka_batch([b"x"], woken_ms + ahead_ms)}})
        answer = await client.call(Key.PRODUCE, 9, values)
        assert answer.responses[0].partition_responses[0].error_code == code


@pytest.mark.parametrize("version", [0, 1, 2])
@run_by(serve)
async def test_pre_0_11_formats_get_old_error_code(server: Serving, *, version: int) -> None:
    client = await server.connect()
    # Version 3 without one field, because kio has no older version.
    values = produce_values({"default": {0: b"an old message"}})
    frame = bytearray(request_of_version_3(values))
    frame[6:8] = version.to_bytes(2, "big")
    client.writer.write(bytes(frame))
    size = int.from_bytes(await client.reader.readexactly(4), "big")
    answer = await client.reader.readexactly(size)
    code = int(Code.UNSUPPORTED_FOR_MESSAGE_FORMAT).to_bytes(2, "big")
    assert b"\0\x07default\0\0\0\1\0\0\0\0" + code in answer
    assert size == 4 + 4 + 9 + 4 + 14 + (8 if version == 2 else 0) + (4 if version else 0)


def request_of_version_3(values: dict[str, object]) -> bytes:
    """Return a Produce of version 3 without the transactional id, which older versions lack."""
    whole = request(Key.PRODUCE, 3, values)
    start = 4 + 10 + len(CLIENT_ID)
    assert whole[start : start + 2] == b"\xff\xff"
    rest = whole[4:start] + whole[start + 2 :]
    return SIZE.pack(len(rest)) + rest


@pytest.mark.parametrize(
    ("values", "code"),
    [
        ({"acks": 2}, Code.INVALID_REQUIRED_ACKS),
        ({"transactional_id": None}, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
        ({"transactional_id": "unknown"}, Code.INVALID_PRODUCER_ID_MAPPING),
    ],
)
@run_by(serve)
async def test_a_whole_request_can_be_refused(
    server: Serving, *, values: dict[str, object], code: Code
) -> None:
    client = await server.connect()
    batch = kafka_batch([b"a"], producer=(7, 0, 0), is_transactional=True)
    assert (await client.produce("default", batch, **values)).error_code == code
    assert server.node.proposed == []


@pytest.mark.parametrize(
    ("topic", "partition", "code"),
    [
        ("missing", 0, Code.UNKNOWN_TOPIC_OR_PARTITION),
        ("default", 5, Code.UNKNOWN_TOPIC_OR_PARTITION),
        ("default", -1, Code.UNKNOWN_TOPIC_OR_PARTITION),
        # Neither a partition's log name nor the empty name of the default topic is a valid topic
        # name.
        ("default:1", 0, Code.INVALID_TOPIC),
        (":1", 0, Code.INVALID_TOPIC),
        ("", 0, Code.INVALID_TOPIC),
        ("..", 0, Code.INVALID_TOPIC),
        ("x" * 250, 0, Code.INVALID_TOPIC),
    ],
)
@run_by(serve)
async def test_partition_must_exist(
    server: Serving, *, topic: str, partition: int, code: Code
) -> None:
    await server.node.log.admin.add_partitions("default", 2)
    client = await server.connect()
    values = produce_values({topic: {partition: BATCH}})
    answer = await client.call(Key.PRODUCE, 9, values)
    assert answer.responses[0].partition_responses[0].error_code == code
    assert not any(map(server.node.batches, ("default", "default:1")))


@pytest.mark.parametrize(
    ("refusal", "code"),
    [
        (OutOfSequence(producer_id=1, expected=2, actual=3), Code.OUT_OF_ORDER_SEQUENCE_NUMBER),
        (ProducerUnknown(producer_id=1), Code.UNKNOWN_PRODUCER_ID),
    ],
)
@run_by(serve)
async def test_deposed_leader_redirects_instead_of_refusing(
    server: Serving, *, refusal: DistlogError, code: Code
) -> None:
    client = await server.connect()

    async def refused() -> int:
        return int((await client.produce("default", BATCH)).error_code)

    server.node.appends.refuse(refusal)
    assert await refused() == code
    assert server.node.calls["writes.confirmed_refusal"].count == 1
    server.node.read_index.refuse(NotLeader(leader_id="n2", leader_address="h:1"))
    assert await refused() == Code.NOT_LEADER_OR_FOLLOWER
    server.node.read_index.refuse(NoLeader(problem="an election", retry_delay_s=1))
    assert await refused() == Code.NOT_LEADER_OR_FOLLOWER


@run_by(serve)
async def test_refusal_includes_log_start_offset(server: Serving) -> None:
    await server.node.append(*[b"x"] * 7)
    await server.node.trim(7)
    server.node.appends.refuse(ProducerUnknown(producer_id=1))
    client = await server.connect()
    assert (await client.produce("default", BATCH)).log_start_offset == 7


@run_by(serve)
async def test_unknown_outcome_is_retriable(server: Serving) -> None:
    server.node.holding = True
    client = await server.connect()
    client.send(Key.PRODUCE, 9, produce_values({"default": {0: BATCH}}))
    await until(lambda: server.node.held)
    server.node.held.pop().future.set_exception(OutcomeUnknown(cause="a new leader"))
    answer = await client.receive(Key.PRODUCE, 9)
    (refused,) = answer.responses[0].partition_responses
    assert refused.error_code == Code.REQUEST_TIMED_OUT
    assert "a new leader" in refused.error_message


@run_by(serve, limits=KafkaLimits(write_timeout_s=0))
async def test_write_without_majority_times_out(server: Serving) -> None:
    server.node.holding = True
    client = await server.connect()
    refused = await client.produce("default", BATCH)
    assert refused.error_code == Code.REQUEST_TIMED_OUT
    # The write's later outcome has no effect on the client.
    server.node.release()
    server.node.holding = False
    # The next write takes some turns of the event loop, and must not expire.
    object.__setattr__(server.listener.limits, "write_timeout_s", 20)
    assert (await client.produce("default", BATCH)).base_offset == 2


def test_internal_error_is_logged_not_exposed(caplog: pytest.LogCaptureFixture) -> None:
    async def body(server: Serving) -> None:
        server.node.holding = True
        client = await server.connect()
        client.send(Key.PRODUCE, 9, produce_values({"default": {0: BATCH}}))
        await until(lambda: server.node.held)
        server.node.held.pop().future.set_exception(ZeroDivisionError("a secret"))
        answer = await client.receive(Key.PRODUCE, 9)
        (refused,) = answer.responses[0].partition_responses
        assert refused.error_code == Code.UNKNOWN_SERVER_ERROR
        assert "secret" not in refused.error_message

    serve(body)
    assert "incident_id=001122334455" in caplog.text
    assert "a secret" in caplog.text


# --- Producers with acks=0 ------------------------------------------------------------------------


@run_by(serve)
async def test_acks_0_commits_without_response(server: Serving) -> None:
    client = await server.connect()
    for _ in range(3):
        client.send(Key.PRODUCE, 9, produce_values({"default": {0: BATCH}}, acks=0))
    assert (await client.produce("default", BATCH)).base_offset == 6


@run_by(serve)
async def test_acks_0_error_closes_connection(server: Serving) -> None:
    client = await server.connect()
    client.send(Key.PRODUCE, 9, produce_values({"missing": {0: BATCH}}, acks=0))
    assert await client.is_closed()


# --- Idempotent producers ---


@run_by(serve)
async def test_retried_batch_gets_original_offset(server: Serving) -> None:
    client = await server.connect()
    batches = [kafka_batch([b"x", b"y"], producer=(7, 0, sequence)) for sequence in (0, 2)]
    offsets = [
        (await client.produce("default", batch)).base_offset for batch in (*batches, *batches)
    ]
    assert offsets == [0, 2, 0, 2]
    stamps = [held.producer for held in server.node.proposed]
    assert [(each.producer_id, each.epoch, each.sequence) for each in stamps if each] == [
        (7, 0, 0),
        (7, 0, 2),
    ] * 2
    assert all(each.is_kafka for each in stamps if each)


@pytest.mark.parametrize("version", [8, 9])
@run_by(serve, limits=KafkaLimits(bad_record_count_max=3))
async def test_response_names_a_limited_number_of_bad_records(
    server: Serving, *, version: int
) -> None:
    await server.node.log.admin.add_partitions("default", 3)
    client = await server.connect()
    future_ms = SystemClock().wall_ms() + 2 * HOUR_MS
    batch = kafka_batch([b"x"] * 4, [1000, future_ms, 1000, future_ms])
    values = produce_values({"default": dict.fromkeys(range(3), batch)})
    answer = await client.call(Key.PRODUCE, version, values)
    errors = [each.record_errors for each in answer.responses[0].partition_responses]
    assert [[each.batch_index for each in some] for some in errors] == [[1, 3], [1], [1]]
    assert "set the clock" in errors[0][0].batch_index_error_message


@pytest.mark.parametrize("codec", [0, GZIP])
@run_by(serve)
async def test_delay_beyond_the_retention_is_refused(server: Serving, *, codec: int) -> None:
    node = server.node
    client = await server.connect()

    async def bad_numbers(*delays_ms: int) -> list[int]:
        now_ms = node.clock.wall_ms()
        headers = [[(DELIVER_AT, b"%d" % (now_ms + delay_ms))] for delay_ms in delays_ms]
        batch = kafka_batch([b"job"] * len(headers), codec=codec, headers=headers)
        answer = await client.call(Key.PRODUCE, 9, produce_values({"default": {0: batch}}))
        (found,) = answer.responses[0].partition_responses
        assert found.error_code == (Code.INVALID_RECORD if found.record_errors else 0)
        return [error.batch_index for error in found.record_errors]

    queues = node.state.queues
    queue = StoredQueue({})
    queues.by_name["q"] = queue
    partition_id = node.state.topic_by_name("default").topic_id
    queues.put(queue, partition_id, Position(1, 0))
    assert await bad_numbers(2 * HOUR_MS) == []
    await node.log.admin.change_settings("default", SettingsChange(retention_age_ms=HOUR_MS))
    assert await bad_numbers(0, HOUR_MS // 2) == []
    assert await bad_numbers(0, 2 * HOUR_MS, *[0] * 50, 2 * HOUR_MS) == [1, 52]
    assert node.high_watermark() == 3
    queues.drop(queue, [partition_id])
    assert await bad_numbers(2 * HOUR_MS) == []

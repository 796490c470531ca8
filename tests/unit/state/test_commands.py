"""The encoding of entries.  It is replicated and stored, so it must never change."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.base.levels import HIGHEST_LEVEL
from distlog.errors import EntryCorrupt, EntryUnknown
from distlog.records.block import Block
from distlog.state.commands import (
    COMMAND_COUNT_MAX,
    ENTRY_HEADER,
    AddPartitions,
    Append,
    Command,
    ConfigureTopic,
    CreateTopic,
    DeleteTopic,
    ExpireGroups,
    OpenProducer,
    ProducerStamp,
    RaiseLevel,
    SetOffsetLifetime,
    TrimTopic,
    command_size,
    decode_entry,
    encode_entry,
)
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    ExpireTransactionalIds,
    OpenTransactionalProducer,
    Participant,
    SpillAborted,
    StageOffsets,
    TransactionalProducer,
)
from distlog.storage.retention import Retention
from distlog.storage.segment_files import SegmentLimits
from tests.support.entries import TIMESTAMPS, append, commands, comparable
from tests.support.kafka_batches import kafka_batch
from tests.support.paths import ROOT

PRODUCER = TransactionalProducer("a", 7, 2)
HEADER = "64 01 01 0000 01000000 e803000000000000"
BLOCK = "02000000 0000 0000 8e96a630 19000000  05000000 04000000"
FRAMES = "0500000000000000 68656c6c6f  0400000000000000 776f726c"

GOLDEN: dict[str, tuple[Command, str]] = {
    "append": (
        append(b"hello", b"worl", partition_id=7),
        f"01 00 0000 39000000  0700000000000000  {BLOCK} {FRAMES}",
    ),
    "append of a producer": (
        append(b"hello", b"worl", partition_id=7, stamp=ProducerStamp(0x20000, 3, 9)),
        "01 01 0000 51000000  0700000000000000 0000020000000000 0900000000000000 03000000 00000000"
        f"{BLOCK} {FRAMES}",
    ),
    "append of a Kafka producer": (
        append(
            b"hello", b"worl", partition_id=7, stamp=ProducerStamp(0x20000, 3, 9, is_kafka=True)
        ),
        "01 01 0000 51000000  0700000000000000 0000020000000000 0900000000000000 03000000 01000000"
        f"{BLOCK} {FRAMES}",
    ),
    "append with an expected offset": (
        append(b"hello", b"worl", partition_id=7, expected=5),
        f"01 04 0000 41000000  0700000000000000 0500000000000000  {BLOCK} {FRAMES}",
    ),
    "append of a producer with an expected offset": (
        append(b"hello", b"worl", partition_id=7, stamp=ProducerStamp(0x20000, 3, 9), expected=5),
        "01 05 0000 59000000  0700000000000000 0000020000000000 0900000000000000 03000000 00000000"
        f"0500000000000000 {BLOCK} {FRAMES}",
    ),
    "create topic": (
        CreateTopic("orders", SegmentLimits(64 << 20, 1 << 20)),
        "02 00 0000 16000000  0000000400000000 0000100000000000 6f7264657273",
    ),
    "create topic with retention": (
        CreateTopic("orders", SegmentLimits(64 << 20, 1 << 20), Retention(1 << 30, 604_800_000)),
        "02 01 0000 26000000  0000000400000000 0000100000000000"
        "0000004000000000 00840c2400000000  6f7264657273",
    ),
    "create topic with partitions": (
        CreateTopic("orders", SegmentLimits(64 << 20, 1 << 20), partition_count=12),
        "02 02 0000 1a000000  0000000400000000 0000100000000000  0c000000  6f7264657273",
    ),
    "create topic with retention and partitions": (
        CreateTopic("orders", SegmentLimits(64 << 20, 1 << 20), Retention(1 << 30, 0), 12),
        "02 03 0000 2a000000  0000000400000000 0000100000000000"
        "0000004000000000 0000000000000000  0c000000  6f7264657273",
    ),
    "add partitions": (AddPartitions(7, 12), "09 00 0000 0c000000  0700000000000000 0c000000"),
    "trim topic": (TrimTopic(7, 1000), "03 00 0000 10000000  0700000000000000 e803000000000000"),
    "delete topic": (DeleteTopic(7), "04 00 0000 08000000  0700000000000000"),
    "open producer": (OpenProducer(0x20000), "05 00 0000 08000000  0000020000000000"),
    "open a Kafka producer": (
        OpenProducer(0x4000000000020000, is_kafka=True),
        "05 01 0000 08000000  0000020000000040",
    ),
    "configure topic": (
        ConfigureTopic(7, 1 << 30, 604_800_000),
        "06 03 0000 18000000  0700000000000000 0000004000000000 00840c2400000000",
    ),
    "expire groups": (
        ExpireGroups(("a", "bc")),
        "10 00 0000 0b000000  02000000 0100 61 0200 6263",
    ),
    "set offset lifetime": (SetOffsetLifetime(1000), "11 00 0000 08000000  e803000000000000"),
    "open transactional producer": (
        OpenTransactionalProducer(TransactionalProducer("a"), 1000, 7),
        "18 00 0000 19000000  ffffffffffffffff ffff 0100 61  e8030000 0700000000000000",
    ),
    "begin transaction": (
        BeginTransaction(PRODUCER),
        "19 00 0000 0d000000  0700000000000000 0200 0100 61",
    ),
    "begin transaction with participants": (
        BeginTransaction(PRODUCER, (Participant("t", 3), Participant("g"))),
        "19 01 0000 1b000000  0700000000000000 0200 0100 61  03000000 0100 74  ffffffff 0100 67",
    ),
    "stage offsets that may join": (
        StageOffsets(PRODUCER, "g", "m", 3, (), may_join=True),
        "1a 01 0000 1b000000  0700000000000000 0200 0100 61  03000000 00000000 0100 67 0100 6d",
    ),
    "end transaction with an epoch and a number": (
        EndTransaction(PRODUCER, True, new_producer_id=9, number=5),
        "1b 03 0000 26000000  0700000000000000 0200 0100 61  01 0000000000000000  "
        "0900000000000000 0500000000000000",
    ),
    "stage offsets": (
        StageOffsets(PRODUCER, "g", "m", 3, ()),
        "1a 00 0000 1b000000  0700000000000000 0200 0100 61  03000000 00000000 0100 67 0100 6d",
    ),
    "end transaction": (
        EndTransaction(PRODUCER, False, 5),
        "1b 00 0000 16000000  0700000000000000 0200 0100 61  00 0500000000000000",
    ),
    "spill aborted ranges": (
        SpillAborted(7, b"rows"),
        "1c 00 0000 0c000000  0700000000000000 726f7773",
    ),
    "expire transactional ids": (ExpireTransactionalIds(), "1d 00 0000 00000000"),
    "raise level": (RaiseLevel(2), "08 00 0000 04000000  02000000"),
    "configure topic, the age alone": (
        ConfigureTopic(7, None, 0),
        "06 02 0000 18000000  0700000000000000 0000000000000000 0000000000000000",
    ),
}


@pytest.mark.parametrize(("command", "golden"), GOLDEN.values(), ids=GOLDEN)
def test_command_bytes_are_stable(command: Command, golden: str) -> None:
    payload = encode_entry([command], timestamp_ms=1000)
    assert payload.hex() == bytes.fromhex(HEADER + golden).hex()
    assert comparable(decode_entry(payload).commands) == comparable([command])


def test_entry_bytes_match_docs() -> None:
    page = ROOT / "docs" / "change" / "formats.md"
    example = page.read_text("utf-8").partition("```entry\n")[2].partition("```")[0]
    some = [GOLDEN["append of a producer"][0], OpenProducer(0)]
    assert encode_entry(some, timestamp_ms=1000).hex() == bytes.fromhex(example).hex()


@pytest.mark.parametrize(
    "block",
    [
        Block.from_records([b"hello", b"worl"]),
        Block.from_kafka(kafka_batch([b"hello", b"worl", b"d"])),
    ],
    ids=["records", "a Kafka batch"],
)
def test_block_in_entry_keeps_wire_format(block: Block) -> None:
    entry = encode_entry([Append(1, block)], 0)
    assert entry.endswith(block.encode())
    (command,) = decode_entry(entry).commands
    assert isinstance(command, Append)
    assert command.block.record_count == block.record_count


@given(st.lists(commands(), min_size=1, max_size=8), TIMESTAMPS)
def test_entry_round_trips(some: list[Command], timestamp_ms: int) -> None:
    entry = decode_entry(encode_entry(some, timestamp_ms))
    assert entry.timestamp_ms == timestamp_ms
    assert comparable(entry.commands) == comparable(some)


@given(st.lists(commands(), min_size=1, max_size=8))
def test_entry_size_is_known_before_encoding(some: list[Command]) -> None:
    size = ENTRY_HEADER.size + sum(map(command_size, some))
    assert len(encode_entry(some, 0)) == size


ENTRY = encode_entry([command for command, _ in GOLDEN.values()], timestamp_ms=1000)


def refused(payload: bytes) -> bool:
    """Tell whether decode_entry refuses a payload.

    Any exception other than its two errors fails the test.
    """
    try:
        decode_entry(payload)
    except EntryCorrupt, EntryUnknown:
        return True
    return False


def test_truncated_entry_is_refused() -> None:
    assert [size for size in range(len(ENTRY)) if not refused(ENTRY[:size])] == []


def test_trailing_bytes_are_refused() -> None:
    assert refused(ENTRY + b"\0")


@given(st.data())
def test_mutated_entry_raises_only_entry_errors(data: st.DataObject) -> None:
    changed = bytearray(ENTRY)
    for _ in range(data.draw(st.integers(1, 4))):
        changed[data.draw(st.integers(0, len(ENTRY) - 1))] = data.draw(st.integers(0, 255))
    refused(bytes(changed))


@given(st.binary(max_size=200))
def test_garbage_raises_only_entry_errors(payload: bytes) -> None:
    refused(payload)
    refused(ENTRY[: ENTRY_HEADER.size] + payload)


def test_a_changed_bit_in_a_record_is_refused() -> None:
    payload = encode_entry([append(b"hello")], 0)
    for bit in range(8 * 5):
        changed = bytearray(payload)
        changed[-5 + bit // 8] ^= 1 << bit % 8
        with pytest.raises(EntryCorrupt, match="checksum"):
            decode_entry(bytes(changed))


@pytest.mark.parametrize(
    ("position", "value", "found"),
    [
        pytest.param(0, 2, "type 2", id="a configuration entry"),
        pytest.param(1, 2, "version 2", id="the next version"),
        pytest.param(2, 9, "kind 9", id="an unknown kind of entry"),
        pytest.param(3, 1, "reserved 1", id="a reserved field of the entry"),
        pytest.param(17, 0, "command kind 0", id="command kind 0"),
        pytest.param(17, 99, "command kind 99", id="an unknown command kind"),
        pytest.param(18, 16, "flags 0x10", id="an unknown flag"),
        pytest.param(18, 8, "is not transactional", id="joins without a transaction"),
        pytest.param(18, 2, "without a Kafka producer", id="a transaction of nobody"),
        pytest.param(19, 1, "reserved 1", id="a reserved field of the command"),
        pytest.param(37, 4, "attributes 0x4", id="an unknown attribute of a block"),
        pytest.param(39, 1, "reserved 1", id="a reserved field of a block"),
    ],
)
def test_newer_format_stops_node_with_clear_error(position: int, value: int, found: str) -> None:
    payload = bytearray(encode_entry([append(b"x")], 0))
    payload[position] = value
    with pytest.raises(EntryUnknown, match=found) as error:
        decode_entry(bytes(payload))
    assert "newer version" in str(error.value)


def test_unknown_producer_kind_means_newer_version() -> None:
    payload = bytearray(encode_entry([append(b"x", stamp=ProducerStamp(1, 0, 0))], 0))
    payload[17 + 8 + 28] = 2
    with pytest.raises(EntryUnknown, match="a producer of kind 2"):
        decode_entry(bytes(payload))


def test_unknown_level_stops_node() -> None:
    with pytest.raises(EntryUnknown, match=f"level {HIGHEST_LEVEL + 1} of the cluster"):
        decode_entry(encode_entry([RaiseLevel(HIGHEST_LEVEL + 1)], 0))


def test_foreign_flag_means_newer_version() -> None:
    payload = bytearray(encode_entry([DeleteTopic(1)], 0))
    payload[18] = 1
    with pytest.raises(EntryUnknown, match="flags"):
        decode_entry(bytes(payload))


@pytest.mark.parametrize("count", [0, COMMAND_COUNT_MAX + 1, (1 << 32) - 1])
def test_impossible_command_count_is_corrupt(count: int) -> None:
    payload = bytearray(encode_entry([OpenProducer(0)], 0))
    struct.pack_into("<I", payload, 5, count)
    with pytest.raises(EntryCorrupt, match=f"{count} commands"):
        decode_entry(bytes(payload))


def test_command_limit_keeps_producer_ids_unique() -> None:
    payload = encode_entry([OpenProducer(0)] * COMMAND_COUNT_MAX, 0)
    assert len(decode_entry(payload).commands) == COMMAND_COUNT_MAX


@pytest.mark.parametrize("followed", [b"", bytes(100)])
@pytest.mark.parametrize(
    ("kind", "flags", "size"),
    [
        *[(1, 0, 0), (1, 0, 23), (1, 1, 47)],
        *[(2, 0, 0), (2, 0, 15), (2, 1, 31), (2, 2, 19), (2, 3, 35)],
        *[(3, 0, 15), (3, 0, 17)],
        *[(4, 0, 7), (4, 0, 9)],
        *[(5, 0, 0), (5, 0, 9)],
        *[(6, 0, 23), (6, 3, 25)],
        *[(9, 0, 11), (9, 0, 13)],
    ],
)
def test_wrong_body_size_is_always_corrupt(
    kind: int, flags: int, size: int, followed: bytes
) -> None:
    header = ENTRY_HEADER.pack(100, 1, 1, 0, 1, 0)
    command = struct.pack("<BBHI", kind, flags, 0, size) + bytes(size)
    with pytest.raises(EntryCorrupt, match=r"shorter than its header|a body of"):
        decode_entry(header + command + followed)


@pytest.mark.parametrize(
    ("golden", "flags_without"),
    [("create topic with retention", None), ("configure topic", 1), ("configure topic", 2)],
)
def test_retention_has_one_encoding(golden: str, flags_without: int | None) -> None:
    payload = bytearray(encode_entry([GOLDEN[golden][0]], 0))
    if flags_without is None:
        payload[17 + 8 + 16 : 17 + 8 + 32] = bytes(16)
    else:
        payload[18] &= ~flags_without
    with pytest.raises(EntryCorrupt, match="the retention flag"):
        decode_entry(bytes(payload))


def test_single_partition_has_one_encoding() -> None:
    payload = bytearray(encode_entry([GOLDEN["create topic with partitions"][0]], 0))
    struct.pack_into("<I", payload, 17 + 8 + 16, 1)
    with pytest.raises(EntryCorrupt, match="the partition count is 1"):
        decode_entry(bytes(payload))


def test_undecodable_topic_name_is_corrupt() -> None:
    payload = encode_entry([CreateTopic("orders", SegmentLimits())], 0)
    with pytest.raises(EntryCorrupt, match="utf-8"):
        decode_entry(payload[:-1] + b"\xff")


def test_empty_records_are_kept() -> None:
    entry = decode_entry(encode_entry([append(b"", b"")], 0))
    (command,) = entry.commands
    assert isinstance(command, Append)
    assert list(command.block.records()) == [b"", b""]


def test_large_block_round_trips() -> None:
    block = Block.from_records([bytes([number % 256]) * 1000 for number in range(4000)])
    (command,) = decode_entry(encode_entry([Append(1, block)], 0)).commands
    assert isinstance(command, Append)
    assert command.block.frames == block.frames


@pytest.mark.parametrize(("kind", "size"), [(16, 3), (16, 5), (17, 7), (17, 9)])
def test_lifetime_command_of_wrong_size_is_corrupt(kind: int, size: int) -> None:
    payload = bytes.fromhex(HEADER) + struct.pack("<BBHI", kind, 0, 0, size) + bytes(size)
    with pytest.raises(EntryCorrupt, match=f"a body of {size} bytes"):
        decode_entry(payload)

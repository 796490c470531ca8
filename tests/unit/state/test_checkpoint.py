"""The checkpoint's format, and its atomic replacement under crashes."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from distlog.base.levels import HIGHEST_LEVEL
from distlog.errors import CorruptCheckpoint, DiskFailed, FormatUnsupported, StorageFull
from distlog.records.block import crc32c
from distlog.records.partitions import TopicPartition
from distlog.security.policy import NO_POLICY, Permission, Policy, RoleMembership
from distlog.state.checkpoint import (
    CheckpointImage,
    PartitionImage,
    decode_checkpoint,
    encode_checkpoint,
    read_checkpoint,
    write_checkpoint,
)
from distlog.state.commands import CreateTopic, OpenProducer, ProducerStamp
from distlog.state.configuration import Addresses, Configuration
from distlog.state.producers import ProducerTable
from distlog.state.tables import COMMITTED_OFFSETS, GROUPS
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.log_mark import LogMark
from distlog.storage.retention import Retention
from distlog.storage.segment_files import SegmentLimits
from tests.support.configurations import configurations
from tests.support.entries import append
from tests.support.paths import ROOT
from tests.support.simulated_disk import SimulatedDisk
from tests.support.states import Replica

PATH = "checkpoint"


def producer_rows(count: int) -> list[bytes]:
    table = ProducerTable({1})
    for number in range(count):
        producer_id, epoch = table.open(0, (number + 2) << 16)
        if number % 2:
            table.record(ProducerStamp(producer_id, epoch, 0), 1, number)
    return table.capture()


IMAGE = CheckpointImage(
    previous=JournalEntry(b"\x01", 6, 2),
    last=JournalEntry(b"\x64last", 7, 3),
    configuration=Configuration(
        "00112233aabbccdd",
        {"n1": "aa", "n2": "bb"},
        {"n4": "dd"},
        {"n4": Addresses("h4:8401", "h4:8400")},
        (("n3", "cc"),),
        6,
        target=3,
    ),
    durable_sequence=40,
    now_ms=1000,
    partitions=(
        PartitionImage(
            1,
            TopicPartition("default", 0),
            SegmentLimits(64 << 20, 1 << 20),
            LogMark(0, 5, 999, 0, 60),
        ),
        PartitionImage(
            7,
            TopicPartition("orders", 0),
            SegmentLimits(4096, 16),
            LogMark(0, 0, 0, 0, 0),
            Retention(1 << 30, 604_800_000),
        ),
    ),
    producer_rows=producer_rows(1),
    policy=Policy((Permission("admins", "*", "*"), RoleMembership("root", "admins"))),
)
PAGE = ROOT / "docs" / "change" / "formats.md"


def encoded(image: CheckpointImage) -> bytes:
    return b"".join(encode_checkpoint(image))


def test_checkpoint_bytes_match_docs() -> None:
    example = PAGE.read_text("utf-8").partition("```checkpoint\n")[2].partition("```")[0]
    assert encoded(IMAGE).hex() == bytes.fromhex(example).hex()


def images() -> st.SearchStrategy[CheckpointImage]:
    u64 = st.integers(0, (1 << 64) - 1)
    names = st.text(st.characters(codec="utf-8", exclude_characters=":"), max_size=10)
    milliseconds = st.integers(-(1 << 63), (1 << 63) - 1)
    limits = st.builds(SegmentLimits, u64, u64)
    entries = st.builds(JournalEntry, st.binary(max_size=50), u64, u64)
    marks = st.builds(LogMark, u64, u64, milliseconds, u64, u64)
    retentions = st.builds(Retention, u64, u64)
    name = st.builds(TopicPartition, names, st.just(0))
    topic = st.builds(PartitionImage, u64, name, limits, marks, retentions, later_log_id=st.just(0))
    topics = st.lists(topic, max_size=4, unique_by=lambda topic: topic.name)
    return st.builds(
        CheckpointImage,
        previous=entries,
        last=entries,
        configuration=configurations(),
        durable_sequence=u64,
        now_ms=milliseconds,
        partitions=topics.map(tuple),
        producer_rows=st.integers(0, 5).map(producer_rows),
        policy=st.sampled_from((NO_POLICY, IMAGE.policy)),
        syncs=st.just(()),
    )


@given(images())
def test_checkpoint_round_trips(image: CheckpointImage) -> None:
    assert decode_checkpoint(encoded(image), PATH) == image


def test_many_producers_keep_their_order() -> None:
    image = replace(IMAGE, producer_rows=producer_rows(10_000))
    assert decode_checkpoint(encoded(image), PATH) == image


def test_truncated_checkpoint_is_refused() -> None:
    whole = encoded(IMAGE)
    for size in range(len(whole)):
        with pytest.raises(CorruptCheckpoint):
            decode_checkpoint(whole[:size], PATH)


def test_any_changed_byte_is_refused() -> None:
    whole = encoded(IMAGE)
    for position in range(len(whole)):
        changed = bytearray(whole)
        changed[position] ^= 0x40
        with pytest.raises(CorruptCheckpoint, match=PATH):
            decode_checkpoint(bytes(changed), PATH)


@given(st.data())
def test_bad_body_with_valid_checksum_is_refused(data: st.DataObject) -> None:
    whole = encoded(IMAGE)
    body = bytearray(whole[40:])
    position = data.draw(st.integers(0, len(body) - 1))
    body[position : position + data.draw(st.integers(0, 9))] = data.draw(st.binary(max_size=9))
    changed = sealed(whole[:24] + len(body).to_bytes(8, "little"), bytes(body))
    # Any other exception fails the test.
    with suppress(CorruptCheckpoint):
        decode_checkpoint(changed, PATH)


def sealed(header: bytes, body: bytes) -> bytes:
    """Return a file whose checksums are right."""
    header += crc32c(body).to_bytes(4, "little")
    return header + crc32c(header).to_bytes(4, "little") + body


def test_trailing_bytes_in_body_are_refused() -> None:
    whole = encoded(IMAGE)
    body = whole[40:] + b"\0"
    with pytest.raises(CorruptCheckpoint, match="after its end"):
        decode_checkpoint(sealed(whole[:24] + len(body).to_bytes(8, "little"), body), PATH)


def test_trailing_bytes_in_file_are_refused() -> None:
    whole = encoded(IMAGE)
    with pytest.raises(
        CorruptCheckpoint, match=f"{len(whole) - 39} bytes instead of {len(whole) - 40}"
    ):
        decode_checkpoint(whole + b"\0", PATH)


def test_newer_version_is_not_called_corrupt() -> None:
    whole = encoded(IMAGE)
    newer = sealed(whole[:8] + b"\7\0\0\0" + whole[12:32], whole[40:])
    with pytest.raises(FormatUnsupported, match="format 7") as error:
        decode_checkpoint(newer, PATH)
    assert error.value.supported == "6"


# --- The level ------------------------------------------------------------------------------------

AT_LEVEL_2 = replace(IMAGE, level=2)


@pytest.mark.parametrize("policy", [IMAGE.policy, NO_POLICY])
def test_level_is_stored_with_and_without_rules(policy: Policy) -> None:
    image = replace(AT_LEVEL_2, policy=policy)
    data = encoded(image)
    assert (data[8], data[-4:]) == (6, b"\2\0\0\0")
    assert decode_checkpoint(data, PATH) == image


def extended(data: bytes, more: bytes) -> bytes:
    """Return a checkpoint with extra data after its body, as a newer version may write it."""
    body = data[40:] + more
    return sealed(data[:24] + len(body).to_bytes(8, "little"), body)


def test_unknown_section_is_named() -> None:
    section = b"\3\0 \0\0 \1\0\0\0 \2\0\0\0\0\0\0\0 xy".replace(b" ", b"")
    with pytest.raises(FormatUnsupported, match=r"section of kind 3 .* without that section"):
        decode_checkpoint(extended(encoded(AT_LEVEL_2), section), PATH)
    newer = replace(AT_LEVEL_2, level=HIGHEST_LEVEL + 1)
    levels = (
        f"level {HIGHEST_LEVEL + 1} and this version reads up to format 6 with level "
        f"{HIGHEST_LEVEL}:"
    )
    with pytest.raises(FormatUnsupported, match=levels):
        decode_checkpoint(encoded(newer), PATH)


def test_partial_section_is_corruption() -> None:
    with pytest.raises(CorruptCheckpoint, match="it ends too early"):
        decode_checkpoint(extended(encoded(AT_LEVEL_2), b"xy"), PATH)


def test_sections_keep_their_rows() -> None:
    image = replace(AT_LEVEL_2, sections={GROUPS: [b"one", b""], COMMITTED_OFFSETS: [b"two"]})
    data = encoded(image)
    assert decode_checkpoint(data, PATH) == image
    # The size of the last section, which precedes its row.
    body = data[40:-15] + b"\x08" + data[-14:]
    with pytest.raises(CorruptCheckpoint, match="not as long as it says"):
        decode_checkpoint(sealed(data[:32], body), PATH)


FORMED = Configuration("00112233aabbccdd", {"n1": "aa", "n2": "bb"})
VERSION_3 = """
64 69 73 74 6c 6f 67 43  03000000 00000000  2800000000000000  7601000000000000  bc24e921 24881822
e803000000000000 00000000 02000000 01000000 00000000
0600000000000000 0200000000000000 0100000000000000  01
0700000000000000 0300000000000000 0500000000000000  64 6c617374
0600000000000000
   1000 30303131323233336161626263636464  03000000 01000000
   01 0200 6e31 0200 6161 0000 0000  01 0200 6e32 0200 6262 0000 0000
   02 0200 6e34 0200 6464 0700 68343a38343031 0700 68343a38343030
   0200 6e33 0200 6363
0100000000000000  0000000400000000 0000100000000000
0000000000000000 0500000000000000 e703000000000000 0000000000000000 3c00000000000000
0700 64656661756c74
0000000000000000 0000000000000000
0700000000000000  0010000000000000 1000000000000000
0000000000000000 0000000000000000 0000000000000000 0000000000000000 0000000000000000
0600 6f7264657273
0000004000000000 00840c2400000000
0000020000000000 0000000000000000 00000000 00000000
"""


def test_version_3_is_used_without_target() -> None:
    configuration = replace(IMAGE.configuration, target=0)
    expected = replace(IMAGE, configuration=configuration, policy=NO_POLICY)
    assert decode_checkpoint(bytes.fromhex(VERSION_3), PATH) == expected
    assert encoded(expected) == bytes.fromhex(VERSION_3)


VERSION_4 = """
64 69 73 74 6c 6f 67 43  04000000 00000000  2800000000000000  7601000000000000  44592ce9 8847a236
e803000000000000 00000000 02000000 01000000 03000000
0600000000000000 0200000000000000 0100000000000000  01
0700000000000000 0300000000000000 0500000000000000  64 6c617374
0600000000000000
   1000 30303131323233336161626263636464  03000000 01000000
   01 0200 6e31 0200 6161 0000 0000  01 0200 6e32 0200 6262 0000 0000
   02 0200 6e34 0200 6464 0700 68343a38343031 0700 68343a38343030
   0200 6e33 0200 6363
0100000000000000  0000000400000000 0000100000000000
0000000000000000 0500000000000000 e703000000000000 0000000000000000 3c00000000000000
0700 64656661756c74
0000000000000000 0000000000000000
0700000000000000  0010000000000000 1000000000000000
0000000000000000 0000000000000000 0000000000000000 0000000000000000 0000000000000000
0600 6f7264657273
0000004000000000 00840c2400000000
0000020000000000 0000000000000000 00000000 00000000
"""


def test_version_4_is_used_without_policy() -> None:
    expected = replace(IMAGE, policy=NO_POLICY)
    assert decode_checkpoint(bytes.fromhex(VERSION_4), PATH) == expected
    assert encoded(expected) == bytes.fromhex(VERSION_4)


@pytest.mark.parametrize("version", [0, 255])
def test_invalid_version_is_refused(version: int) -> None:
    whole = encoded(IMAGE)
    other = sealed(whole[:8] + bytes([version, 0, 0, 0]) + whole[12:32], whole[40:])
    with pytest.raises(FormatUnsupported):
        decode_checkpoint(other, PATH)


def test_foreign_file_is_refused() -> None:
    with pytest.raises(CorruptCheckpoint, match="not a distlog checkpoint"):
        decode_checkpoint(b"something else" * 100, PATH)


# --- The file -------------------------------------------------------------------------------------


def test_missing_file_means_no_checkpoint() -> None:
    assert read_checkpoint(SimulatedDisk(), PATH) is None


def test_checkpoint_file_round_trips() -> None:
    disk = SimulatedDisk()
    write_checkpoint(disk, PATH, IMAGE)
    newer = replace(IMAGE, durable_sequence=41)
    write_checkpoint(disk, PATH, newer)
    assert read_checkpoint(disk, PATH) == newer
    assert disk.list_directory("") == [PATH]


def test_full_disk_keeps_old_checkpoint_only() -> None:
    disk = SimulatedDisk(capacity=3000)
    write_checkpoint(disk, PATH, IMAGE)
    with pytest.raises(StorageFull):
        write_checkpoint(disk, PATH, replace(IMAGE, producer_rows=producer_rows(1000)))
    assert read_checkpoint(disk, PATH) == IMAGE
    assert disk.list_directory("") == [PATH]
    write_checkpoint(disk, PATH, replace(IMAGE, durable_sequence=41))


class PowerCut(Exception):
    """Raised by the disk operation at which the machine stops."""


def operations(disk: SimulatedDisk, action: Callable[[], object]) -> int:
    """Return how many disk operations `action` takes."""
    before = disk.operation_count
    action()
    return disk.operation_count - before


def cut_before(disk: SimulatedDisk, number: int) -> None:
    """Stop the machine after `number` further disk operations."""
    left = number

    def hook(_operation: str, _path: str) -> None:
        nonlocal left
        if left == 0:
            raise PowerCut
        left -= 1

    disk.hook = hook


def write_old_then_new(disk: SimulatedDisk) -> CheckpointImage:
    write_checkpoint(disk, PATH, IMAGE)
    return replace(IMAGE, durable_sequence=41, producer_rows=producer_rows(100))


def write_steps() -> int:
    disk = SimulatedDisk()
    new = write_old_then_new(disk)
    return operations(disk, lambda: write_checkpoint(disk, PATH, new))


STEPS = write_steps()


@pytest.mark.seeds(20)
def test_power_cut_leaves_old_or_new_checkpoint(seed: int) -> None:
    for step in range(STEPS + 1):
        disk = SimulatedDisk()
        new = write_old_then_new(disk)
        cut_before(disk, step)
        try:
            write_checkpoint(disk, PATH, new)
            written = True
        except PowerCut:
            written = False
        disk.hook = None
        found = read_checkpoint(disk.crash(Random(seed)), PATH)
        assert found == new if written else found in (IMAGE, new)


@pytest.mark.parametrize("step", range(1, STEPS + 1))
def test_disk_error_leaves_old_or_new_checkpoint(step: int) -> None:
    disk = SimulatedDisk()
    new = write_old_then_new(disk)
    disk.fail_at = disk.operation_count + step
    try:
        write_checkpoint(disk, PATH, new)
    except DiskFailed:
        disk.fail_at = None
        assert read_checkpoint(disk, PATH) in (IMAGE, new)
    write_checkpoint(disk, PATH, new)
    assert read_checkpoint(disk, PATH) == new


# --- With the logs --------------------------------------------------------------------------------


def busy_replica() -> Replica:
    """Return a node with a checkpoint, and entries of every kind after it."""
    replica = Replica()
    replica.apply(append(b"first"), CreateTopic("orders", SegmentLimits(4096, 16)), OpenProducer(0))
    replica.checkpoint()
    orders = replica.machine.topic_by_name("orders")
    assert orders is not None
    producer = ProducerStamp(2 << 16 | 2, 0, 0)
    for number in range(6):
        replica.apply(
            append(b"%d" % number),
            append(b"a" * 2000, b"b", partition_id=orders.topic_id),
            append(b"p%d" % number, stamp=structs.replace(producer, sequence=number)),
            timestamp_ms=number,
        )
    return replica


def checkpoint_steps() -> int:
    replica = busy_replica()
    disk = replica.disk
    assert isinstance(disk, SimulatedDisk)
    return operations(disk, replica.checkpoint)


@pytest.mark.seeds(4)
@pytest.mark.slow
def test_power_cut_in_checkpoint_loses_nothing(seed: int) -> None:
    for step in range(checkpoint_steps() + 1):
        replica = busy_replica()
        disk = replica.disk
        assert isinstance(disk, SimulatedDisk)
        state = replica.state()
        records = (replica.records(), replica.records("orders"))
        cut_before(disk, step)
        try:
            replica.checkpoint()
        except PowerCut:
            assert step < checkpoint_steps()
        disk.hook = None
        restarted = replica.after_crash(Random(seed))
        assert restarted.state() == state
        assert (restarted.records(), restarted.records("orders")) == records

"""One small file of each format, written by the product's own code.

`python -m tests.compat.golden` writes them to tests/compat/data/golden.  Do that for a new format.
An existing file changes only with a new version of its format.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random

from distlog.cluster.archive.store_mark import MARK, write_note
from distlog.cluster.snapshot.install import encode_install_marker
from distlog.cluster.snapshot.scrub_state import ScrubState, write_scrub_state
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.records.partitions import TopicPartition
from distlog.security.policy import Permission, Policy, RoleMembership, Rule
from distlog.state.checkpoint import CheckpointImage, PartitionImage, write_checkpoint
from distlog.state.commands import (
    AddPartitions,
    Append,
    ChangePolicy,
    Command,
    ConfigureTopic,
    CreateTopic,
    DeleteTopic,
    OpenProducer,
    ProducerStamp,
    RaiseLevel,
    TrimTopic,
    encode_entry,
)
from distlog.state.configuration import Configuration
from distlog.state.kafka_producers import KafkaProducerTable
from distlog.state.producers import ProducerTable
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal.journal import Journal, JournalEntry
from distlog.storage.journal_directory import Pairing
from distlog.storage.journal_marks import encode_mark
from distlog.storage.log_mark import EMPTY_MARK, LogMark
from distlog.storage.retention import KEEP_ALL, Retention
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.stored_times import StoredTime, encode_times
from tests.support.paths import DATA
from tests.support.simulated_disk import SimulatedDisk
from tests.support.synced_logs import synced_log

GOLDEN = DATA / "golden"
TIME_MS = 1_700_000_000_000
LIMITS = SegmentLimits(store_size_max=4096, row_count_max=16)

PLAIN = Block.from_records([b"hello", b"world!!!"])
# A `log.v1.Record`: key "k", header "h" = "v", value "x".
STRUCTURED = Block.from_records(
    [bytes.fromhex("0a016b 12060a0168120176 1a0178")], ATTRIBUTE_STRUCTURED
)

# Kafka batches as clients sent them: two records of an idempotent producer, and three with gzip,
# 2.5 s later.
KAFKA_BATCHES = (
    bytes.fromhex(
        "00000000000000000000004effffffff029dc48bb7000000"
        "0000010000018bcfe568000000018bcfe568050000000000"
        "0000070001000000000000000218000000026b0a68656c6c6f001e000a02026b10776f726c6421212100"
    ),
    bytes.fromhex(
        "000000000000000000000058ffffffff02ade2cb49000100"
        "0000020000018bcfe571c40000018bcfe571c4ffffffffff"
        "ffffffffffffffffff000000031f8b0800aad6256b02ff8b"
        "616060600ca8201230c430303091a69c8504e50097bdbdff"
        "8d000000"
    ),
)

COMMANDS: tuple[Command, ...] = (
    Append(1, PLAIN),
    Append(1, STRUCTURED, ProducerStamp(0x20000, 3, 9)),
    CreateTopic("orders", LIMITS, KEEP_ALL),
    CreateTopic("events", LIMITS, Retention(1 << 30, 604_800_000)),
    ConfigureTopic(7, 1 << 20, None),
    TrimTopic(7, 1000),
    DeleteTopic(7),
    OpenProducer(0),
)
RULES: tuple[Rule, ...] = (
    Permission("admins", "*", "*"),
    RoleMembership("root.example", "admins"),
    Permission("alice", "orders-*", "produce"),
)
POLICY_COMMANDS: tuple[Command, ...] = (
    ChangePolicy(RULES, ()),
    ChangePolicy((), RULES, may_open=True),
)
# Commands that cluster level 1 lacks.
LEVEL_2_COMMANDS: tuple[Command, ...] = (
    RaiseLevel(2),
    CreateTopic("orders", LIMITS, KEEP_ALL, 3),
    CreateTopic("events", LIMITS, Retention(1 << 30, 604_800_000), 12),
    AddPartitions(7, 4),
    OpenProducer(0x4000000000020000, is_kafka=True),
    Append(7, Block.from_kafka(KAFKA_BATCHES[0]), ProducerStamp(7, 1, 2, is_kafka=True)),
)
CONFIGURATION = Configuration.form({"n1": "11" * 16, "n2": "22" * 16})


SCRUB_STATE = ScrubState(cursor=(7, 40), damaged=((1, 0),))
STORED_TIME = StoredTime(40, 3, 0x01020304, 1_600_000_000_000)
PAIRING = Pairing("a" * 32, "n1", "b" * 32, "/data", "/journal", 3, 7)


def entry() -> bytes:
    """An entry with a command of each kind."""
    return encode_entry(COMMANDS, TIME_MS)


def image() -> CheckpointImage:
    """A checkpoint with two topics and two producers, one of which has written."""
    producers = ProducerTable([1, 7])
    producers.advance(TIME_MS)
    for new_id in (0x20000, 0x20001):
        producers.open(0, new_id)
    producers.record(ProducerStamp(0x20000, 0, 0), 7, 40)
    mark = LogMark(16, 42, TIME_MS, 32, 290)
    return CheckpointImage(
        previous=JournalEntry(b"\x01", 8, 2),
        last=JournalEntry(entry(), 9, 3),
        configuration=CONFIGURATION,
        durable_sequence=17,
        now_ms=TIME_MS,
        partitions=(
            PartitionImage(
                1, TopicPartition("default", 0), SegmentLimits(), LogMark(0, 0, 0, 0, 0), KEEP_ALL
            ),
            PartitionImage(
                7, TopicPartition("orders", 0), LIMITS, mark, Retention(1 << 30, 604_800_000)
            ),
        ),
        producer_rows=producers.capture(),
    )


def policy_entry() -> bytes:
    """An entry that gives the cluster a policy and takes it away again."""
    return encode_entry(POLICY_COMMANDS, TIME_MS)


def policy_image() -> CheckpointImage:
    """A checkpoint with a policy."""
    return replace(image(), policy=Policy(RULES))


def level_2_entry() -> bytes:
    """An entry that needs cluster level 2."""
    return encode_entry(LEVEL_2_COMMANDS, TIME_MS)


def level_2_image() -> CheckpointImage:
    """A checkpoint of cluster level 2: a topic with three partitions, and a Kafka producer."""
    before = image()
    kafka_producers = KafkaProducerTable()
    stamp = ProducerStamp(0x4000000000020000, 1, 0, is_kafka=True)
    kafka_producers.record(stamp, 7, 2, 40, now_ms=TIME_MS)
    orders = before.partitions[1]
    others = [
        orders._replace(partition_id=7 + (1 << 48), name=TopicPartition("orders", 1)),
        orders._replace(
            partition_id=7 + (2 << 48), name=TopicPartition("orders", 2), mark=EMPTY_MARK
        ),
    ]
    return replace(
        before,
        partitions=(*before.partitions, *others),
        producer_rows=[*before.producer_rows, *kafka_producers.capture()],
        level=2,
    )


def log_files(disk: SimulatedDisk) -> None:
    """A log of two batches, one of each kind of records."""
    log = synced_log(disk, "/log", LIMITS)
    log.append(PLAIN, timestamp_ms=TIME_MS, raft_index=7, term=3)
    log.append(STRUCTURED, timestamp_ms=TIME_MS + 1, raft_index=9, term=3)
    log.close()


def kafka_log_files(disk: SimulatedDisk) -> None:
    """A log with Kafka batches between plain records."""
    log = synced_log(disk, "/log", LIMITS)
    kafka = Block.join([Block.from_kafka(batch) for batch in KAFKA_BATCHES])
    for number, block in enumerate((PLAIN, kafka, PLAIN)):
        log.append(block, timestamp_ms=TIME_MS + number, raft_index=7 + number, term=3)
    log.close()


def journal_files(disk: SimulatedDisk) -> None:
    """A journal with an operation of each kind."""
    journal = Journal.open(disk, "/journal")
    journal.set_term_vote(3, "n1")
    journal.append(b"\x01", 1, 0)
    _sync(journal)
    journal.append(entry(), 2, 3)
    journal.truncate_from(2)
    journal.set_term_vote(4, None)
    _sync(journal)
    journal.close()


def _sync(journal: Journal) -> None:
    ticket = journal.begin_sync()
    assert ticket is not None
    ticket.run()
    journal.finish_sync(ticket)


def directory_files(disk: SimulatedDisk) -> None:
    """The directory of a node whose cluster is formed."""
    directory = DataDirectory.open(disk, "/data", "n1", Random(1))
    directory.form(CONFIGURATION.cluster_id, CONFIGURATION.voters)
    directory.close()


def _pairing(disk: SimulatedDisk) -> None:
    disk.make_directory("/data")
    PAIRING.write(disk, "/data")


def _store_mark(disk: SimulatedDisk) -> None:
    disk.make_directory("/data")
    write_note(disk, "/data", f"{CONFIGURATION.cluster_id}/{MARK}")


def _written(make: Callable[[SimulatedDisk], None], path: str) -> bytes:
    disk = SimulatedDisk()
    make(disk)
    file = disk.open(path, writable=False)
    return file.read_at(0, file.size())


def _scrub_state(disk: SimulatedDisk) -> None:
    disk.make_directory("/group")
    write_scrub_state(disk, "/group", SCRUB_STATE)


def _checkpoint(disk: SimulatedDisk) -> None:
    write_checkpoint(disk, "checkpoint", image())


def _policy_checkpoint(disk: SimulatedDisk) -> None:
    write_checkpoint(disk, "checkpoint", policy_image())


def _level_2_checkpoint(disk: SimulatedDisk) -> None:
    write_checkpoint(disk, "checkpoint", level_2_image())


MEMBER = f"{'c' * 16} {'d' * 32}"
# File name -> the function that generates its content.
FORMATS: dict[str, Callable[[], bytes]] = {
    "FORMAT": lambda: _written(directory_files, "/data/FORMAT"),
    "node.json": lambda: _written(directory_files, "/data/node.json"),
    "journal.json": lambda: _written(_pairing, "/data/journal.json"),
    "store-mark": lambda: _written(_store_mark, "/data/store-mark"),
    f"{0:020d}.log": lambda: _written(log_files, f"/log/{0:020d}.log"),
    f"{0:020d}.idx": lambda: _written(log_files, f"/log/{0:020d}.idx"),
    f"{0:020d}.batch": lambda: _written(log_files, f"/log/{0:020d}.batch"),
    "synced": lambda: _written(log_files, "/log/synced"),
    **{
        f"kafka.{suffix}": partial(_written, kafka_log_files, f"/log/{0:020d}.{suffix}")
        for suffix in ("log", "idx", "batch")
    },
    f"{1:020d}.journal": lambda: _written(journal_files, f"/journal/{1:020d}.journal"),
    "checkpoint": lambda: _written(_checkpoint, "checkpoint"),
    "checkpoint-policy": lambda: _written(_policy_checkpoint, "checkpoint"),
    "checkpoint-level-2": lambda: _written(_level_2_checkpoint, "checkpoint"),
    "switch": lambda: encode_install_marker(7, 4, 0x01020304),
    "journal.synced": lambda: encode_mark(MEMBER, 9),
    "old-copy": lambda: encode_mark(MEMBER, 7),
    "scrub.json": lambda: _written(_scrub_state, "/group/scrub.json"),
    "times": lambda: encode_times([STORED_TIME]),
    "entry": entry,
    "entry-policy": policy_entry,
    "entry-level-2": level_2_entry,
    "block": STRUCTURED.encode,
    "block-kafka": Block.from_kafka(KAFKA_BATCHES[0]).encode,
}

if __name__ == "__main__":
    GOLDEN.mkdir(exist_ok=True)
    for name, write in FORMATS.items():
        (GOLDEN / name).write_bytes(write())

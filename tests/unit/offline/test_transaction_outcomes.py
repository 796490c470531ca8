"""`inspect` finds a transaction's outcome in the checkpoint, in a spill, or in the journal.

It also shows atomic commands.
"""

from pathlib import Path
from random import Random

from distlog.base.disk import RealDisk
from distlog.cli.main import main
from distlog.records.block import Block
from distlog.state.commands import (
    Append,
    Atomic,
    CommitOffsets,
    ProducerStamp,
    RaiseLevel,
    StoreGroup,
)
from distlog.state.groups.stored import CommittedOffset, StoredGroup, StoredMember
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    SpillAborted,
    StageOffsets,
    TransactionalProducer,
)
from tests.support.directories import Capture, json_of
from tests.support.kafka_batches import kafka_batch
from tests.support.node_files import NodeFiles

PRODUCER = TransactionalProducer("app", 7, 0)


def test_outcomes_come_from_all_three_places(tmp_path: Path, capsys: Capture) -> None:
    node = NodeFiles(RealDisk(), str(tmp_path / "n1"), random=Random(1))
    node.commit(
        RaiseLevel(4),
        OpenTransactionalProducer(TransactionalProducer("app"), 1000, 7),
        timestamp_ms=1,
    )

    def write(sequence: int, is_commit: bool | None) -> None:
        batch = kafka_batch([b"v"], producer=(7, 0, sequence), is_transactional=True)
        stamp = ProducerStamp(7, 0, sequence, is_kafka=True, is_transactional=True)
        end = [] if is_commit is None else [EndTransaction(PRODUCER, is_commit)]
        append = Append(1, Block.from_kafka(batch), stamp)
        node.commit(BeginTransaction(PRODUCER), append, timestamp_ms=1)
        for command in end:
            node.commit(command, timestamp_ms=1)

    for sequence, is_commit in enumerate((False, True, False)):
        write(sequence, is_commit)
    ranges = node.machine.transactions.partitions.aborted(1)
    assert ranges is not None
    node.commit(SpillAborted(1, b"".join(ranges.ranges)), timestamp_ms=1)
    write(3, False)
    write(4, None)
    node.checkpoint()
    node.commit(EndTransaction(PRODUCER, is_commit=True), timestamp_ms=1)
    write(5, None)
    node.propose(EndTransaction(PRODUCER, is_commit=False), timestamp_ms=1)
    node.take_back()
    node.close()
    _, shown = json_of(capsys, "inspect", str(tmp_path / "n1"), "--batches")
    outcomes = [each["transaction"] for row in shown["batches"] for each in row["kafka_batches"]]
    assert outcomes == [
        "aborted",
        "committed",
        "aborted",
        None,
        "aborted",
        "committed by entry 13",
        "open",
    ]


def test_write_may_begin_its_transaction(tmp_path: Path, capsys: Capture) -> None:
    node = NodeFiles(RealDisk(), str(tmp_path / "n1"), random=Random(1))
    opening = OpenTransactionalProducer(TransactionalProducer("app"), 1000, 7)
    node.commit(RaiseLevel(5), opening, timestamp_ms=1)

    def write(epoch: int) -> Append:
        batch = kafka_batch([b"v"], producer=(7, epoch, 0), is_transactional=True)
        return Append(1, Block.from_kafka(batch), ProducerStamp(7, epoch, 0, True, True, True))

    def end(epoch: int, is_commit: bool, forced_number: int = 0) -> EndTransaction:
        return EndTransaction(PRODUCER._replace(epoch=epoch), is_commit, forced_number, 8)

    member = StoredMember("m", "", "", "", 1000, 1000, b"", b"")
    node.commit(
        StoreGroup(StoredGroup("g", 1, "consumer", "range", "m", (member,))), timestamp_ms=1
    )
    offsets = StageOffsets(PRODUCER, "g", "m", 1, (CommittedOffset(1, 0, 0),), may_join=True)
    node.commit(offsets, end(0, True), timestamp_ms=1)
    node.commit(write(1), end(1, True), timestamp_ms=1)
    # An abort of nothing takes an epoch, but no number.
    node.commit(end(2, False), timestamp_ms=1)
    node.commit(write(3), end(3, False, forced_number=3), timestamp_ms=1)
    node.commit(write(4), timestamp_ms=1)
    node.close()
    _, shown = json_of(capsys, "inspect", str(tmp_path / "n1"), "--batches")
    outcomes = [each["transaction"] for row in shown["batches"] for each in row["kafka_batches"]]
    assert [each.split()[0] for each in outcomes] == ["committed", "aborted", "open"]


def test_journal_shows_the_parts_of_an_atomic_command(tmp_path: Path, capsys: Capture) -> None:
    node = NodeFiles(RealDisk(), str(tmp_path / "n1"), random=Random(1))
    commit = CommitOffsets("g", "", -1, (CommittedOffset(1, 0, 0),))
    node.commit(Atomic((Append(1, Block.from_records([b"v"])),), commit, (0,)), timestamp_ms=1)
    node.close()
    assert main(["inspect", str(tmp_path / "n1"), "--journal"]) == 0
    assert "atomic (append 1 record to topic 1, 9 B; commit offsets (" in capsys.readouterr().out
    _, shown = json_of(capsys, "inspect", str(tmp_path / "n1"), "--journal")
    (command,) = shown["operations"][-1]["commands"]
    assert [each["command"] for each in command["parts"]] == ["append", "commit offsets"]

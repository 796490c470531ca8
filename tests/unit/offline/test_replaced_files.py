"""Repairs keep every record that they do not serve, and `inspect` prints it."""

import json
import shlex
import shutil
from pathlib import Path
from random import Random

import pytest

from distlog.base.disk import RealDisk
from distlog.cli.main import main
from distlog.cluster.snapshot.offline import force_new_cluster
from distlog.errors import DataDirectoryUnusable
from distlog.offline.replaced_files import kept_logs, kept_records
from distlog.records.block import Block
from distlog.state.commands import Append, CreateTopic, RaiseLevel
from distlog.storage.data_directory import DataDirectory
from distlog.storage.segment_files import SegmentLimits
from tests.support.damage import READING, files_of
from tests.support.directories import flip
from tests.support.kafka_batches import GZIP, kafka_batch
from tests.support.node_files import NodeFiles
from tests.support.simulated_disk import SimulatedDisk

LIMITS = SegmentLimits(store_size_max=4096, row_count_max=16)
RECOVER = ["recover", "--force-new-cluster", "--yes", "--data-dir"]
# A segment has four of them.
ORDERS = [f"order {number}".ljust(1000) for number in range(11)]


def write(disk, path: str, after_order=lambda number: None) -> None:
    """Write six orders, a checkpoint, five more orders, and a new topic with Kafka batches."""
    node = NodeFiles(disk, path, random=Random(1))
    node.elect(1)
    _, orders = node.commit(RaiseLevel(4), CreateTopic("orders", LIMITS), timestamp_ms=1000)
    for number, text in enumerate(ORDERS):
        node.commit(Append(orders.topic_id, Block.from_records([text.encode()])), timestamp_ms=1000)
        if number == 5:
            node.checkpoint()
        node.sync()
        after_order(number)
    (late,) = node.commit(CreateTopic("late", LIMITS), timestamp_ms=1000)
    for batch in (
        kafka_batch([b"plain", None], codec=GZIP, key=b"key"),
        kafka_batch([b"in doubt"], producer=(7, 0, 0), is_transactional=True),
    ):
        node.commit(Append(late.topic_id, Block.from_kafka(batch)), timestamp_ms=1000)
    node.close()


@pytest.fixture
def data(tmp_path: Path) -> Path:
    write(RealDisk(), str(tmp_path / "n1"))
    return tmp_path / "n1"


def printed(capsys, path: Path, *flags: str) -> list[dict]:
    capsys.readouterr()
    assert main(["inspect", str(path), "--records", *flags]) == 0
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


def values(capsys, path: Path, *flags: str) -> list[str]:
    return [each["value"] for each in printed(capsys, path, *flags)]


def backup_of(data: Path) -> Path:
    (backup,) = data.glob("backup-*")
    return backup


def segment(root: Path, base_offset: int, suffix: str) -> Path:
    (path,) = root.glob(f"**/topics/{3:020d}/{base_offset:020d}{suffix}")
    return path


def test_recover_counts_and_prints_records_without_entries(data: Path, capsys) -> None:
    shutil.rmtree(data / "groups/0/journal")
    assert main([*RECOVER, str(data), "--without-journal"]) == 0
    lines = capsys.readouterr().out.splitlines()
    backup = backup_of(data)
    summary = [
        f"{backup} has 8 records:",
        "  topic orders, partition 0: 5 records from offset 6",
        "  topic id:15 (its name is lost): 3 records from offset 0",
        f"print them with: distlog inspect {backup} --records",
    ]
    assert lines[-6:-2] == summary
    assert main(["inspect", str(backup)]) == 0
    assert capsys.readouterr().out.splitlines() == summary
    assert main(shlex.split(summary[-1].partition("distlog ")[2])) == 0
    records = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [each["value"] for each in records] == [*ORDERS[6:], "plain", None, "in doubt"]
    assert [each.get("transaction") for each in records] == [None] * 7 + ["unknown"]
    assert values(capsys, backup, "--topic", "orders", "--offsets", "7-8") == ORDERS[7:9]
    assert printed(capsys, backup, "--topic", "id:15")[0]["key"] == "key"
    assert values(capsys, data) == ORDERS[:6]
    assert main(["verify", str(data)]) == 0


def test_complete_journal_sets_nothing_aside(data: Path, capsys) -> None:
    assert main([*RECOVER, str(data)]) == 0
    assert "does not serve" not in capsys.readouterr().out
    assert values(capsys, backup_of(data)) == []
    assert values(capsys, data, "--topic", "orders") == ORDERS


def test_recover_keeps_what_a_short_journal_lacks(tmp_path: Path, capsys) -> None:
    """The power failed with --durability os, or the journal is an older copy."""
    data = tmp_path / "n1"
    older = tmp_path / "older"
    journal = data / "groups/0/journal"
    write(RealDisk(), str(data), lambda number: number == 8 and shutil.copytree(journal, older))
    shutil.rmtree(journal)
    older.rename(journal)
    assert main([*RECOVER, str(data)]) == 0
    assert values(capsys, data) == ORDERS[:9]
    assert values(capsys, backup_of(data), "--topic", "orders") == ORDERS[9:]


def test_records_behind_damage_are_kept_and_printed(data: Path, capsys) -> None:
    flip(segment(data, 8, ".log"), 10)
    assert main([*RECOVER, str(data), "--without-journal"]) == 0
    assert "partition 0: offsets 8 to 8 cannot be read" in capsys.readouterr().out
    assert main(["inspect", str(backup_of(data)), "--records", "--topic", "orders"]) == 1
    output = capsys.readouterr()
    assert [json.loads(line)["offset"] for line in output.out.splitlines()] == [6, 7, 9, 10]
    assert "offsets 8 to 8 cannot be read" in output.err


def test_rejoin_keeps_all_records(data: Path, capsys) -> None:
    assert main(["cluster", "rejoin", "--yes", "--data-dir", str(data)]) == 0
    assert f"distlog inspect {backup_of(data)} --records" in capsys.readouterr().out
    assert values(capsys, backup_of(data), "--topic", "orders") == ORDERS
    assert len(values(capsys, backup_of(data), "--topic", "late")) == 3


def test_rejoin_cuts_no_records_whose_rows_are_lost(data: Path) -> None:
    table = segment(data, 0, ".batch")
    table.write_bytes(table.read_bytes()[:128])
    assert main(["cluster", "rejoin", "--yes", "--data-dir", str(data)]) == 0
    assert b"order 3" in segment(backup_of(data), 0, ".log").read_bytes()


def test_verify_sends_the_only_node_to_recover(data: Path, capsys) -> None:
    (journal,) = (data / "groups/0/journal").iterdir()
    flip(journal, 200)
    assert main(["verify", str(data)]) == 1
    assert f"--without-journal --data-dir {data}" in capsys.readouterr().out


def test_other_flags_name_the_one_that_works(data: Path, capsys) -> None:
    assert main([*RECOVER, str(data)]) == 0
    assert main(["inspect", str(backup_of(data)), "--batches"]) == 1
    assert "--records" in capsys.readouterr().err


@pytest.mark.slow
def test_interrupted_recovery_loses_no_record() -> None:
    disk = SimulatedDisk()
    cases = []
    write(disk, "data")
    disk = disk.crash_keeping(disk.unsynced())

    def recover(disk, now: str):
        return force_new_cluster(disk, "data", random=Random(now), now=now, without_journal=True)

    def check(operation: str, path: str) -> None:
        if operation in READING:
            return
        cases.append(operation)
        for survivor in (disk.kill(), disk.crash(Random(len(cases)))):
            try:
                directory = DataDirectory.open_offline(survivor, "data")
            except DataDirectoryUnusable:
                backups = recover(survivor, "2").backups
            else:
                directory.close()
                is_done = survivor.exists("data/backup-1/topics")
                backups = ["data/backup-1"] if is_done else recover(survivor, "2").backups
            found = {
                each.record.value
                for place in (*backups, "data/groups/0")
                for log in kept_logs(survivor, place)
                for each in kept_records(survivor, log)
                if not isinstance(each, range)
            }
            assert found == {*map(str.encode, ORDERS), b"plain", None, b"in doubt"}

    disk.hook = check
    recover(disk, "1")
    disk.hook = None
    assert len(cases) > 50
    assert not any(b"order 6" in each for each in files_of(disk, "data/groups").values())

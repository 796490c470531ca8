"""`distlog verify` and `distlog inspect` show every partition of a topic."""

from pathlib import Path
from random import Random

import pytest

from distlog.base.disk import RealDisk
from distlog.cli.main import main
from distlog.state.commands import AddPartitions, CreateTopic, RaiseLevel
from distlog.storage.segment_files import SegmentLimits
from tests.support.directories import Capture, json_of
from tests.support.entries import append
from tests.support.node_files import NodeFiles
from tests.support.partitions import partition_named


def write(node: NodeFiles, name: str, *records: bytes) -> None:
    partition = node.machine.partition_by_name(partition_named(name))
    node.commit(append(*records, partition_id=partition.partition_id), timestamp_ms=2)


@pytest.fixture
def node(tmp_path: Path) -> NodeFiles:
    """A node whose topic `jobs` has records only in partitions 1 and 3."""
    node = NodeFiles(RealDisk(), str(tmp_path / "n1"), random=Random(1))
    node.commit(RaiseLevel(2), timestamp_ms=1)
    node.commit(CreateTopic("jobs", SegmentLimits(), partition_count=4), timestamp_ms=1)
    node.commit(CreateTopic("later", SegmentLimits()), timestamp_ms=1)
    write(node, "jobs:1", b"one")
    write(node, "jobs:3", b"a", b"b", b"c")
    node.checkpoint()
    return node


@pytest.fixture
def path(node: NodeFiles) -> str:
    node.close()
    return node.directory.path


def lines_of(capsys: Capture, *arguments: str) -> list[str]:
    assert main(list(arguments)) == 0
    return capsys.readouterr().out.splitlines()


def test_verify_names_partitions_and_adds_them_up(path: str, capsys: Capture) -> None:
    lines = [line.removeprefix(f"{path}: ") for line in lines_of(capsys, "verify", path)]
    assert [line.partition(" in 1 segment")[0].partition(", next")[0] for line in lines[:-1]] == [
        "topic default: no records",
        "topic jobs, partition 0: no records",
        "topic jobs, partition 1: offsets 0 to 0",
        "topic jobs, partition 3: offsets 0 to 2",
        "topic later: no records",
        "topic jobs: 4 records in 4 partitions",
    ]


@pytest.mark.parametrize("command", ["verify", "inspect"])
def test_json_has_topic_and_partition(path: str, capsys: Capture, command: str) -> None:
    _, shown = json_of(capsys, command, path)
    (directory,) = shown.get("directories", [shown])
    keys = ("name", "topic", "partition", "partition_count", "next_offset")
    assert [tuple(map(each.get, keys)) for each in directory["topics"]] == [
        ("default", None, None, None, 0),
        ("jobs", "jobs", 0, 4, 0),
        ("jobs:1", "jobs", 1, 4, 1),
        ("jobs:3", "jobs", 3, 4, 3),
        ("later", None, None, None, 0),
    ]


def test_verify_names_partitions_added_after_checkpoint(node: NodeFiles, capsys: Capture) -> None:
    later = node.machine.topic_by_name("later")
    commands = AddPartitions(later.topic_id, 3), CreateTopic("new", SegmentLimits())
    node.commit(*commands, timestamp_ms=3)
    write(node, "later:2", b"x")
    node.close()
    _, shown = json_of(capsys, "verify", node.directory.path)
    names = [each["name"] for each in shown["directories"][0]["topics"]]
    assert names[-3:] == ["later", "later:2", "new"]


def test_inspect_names_partitions(path: str, capsys: Capture) -> None:
    overview = lines_of(capsys, "inspect", path)
    assert "topic jobs, partition 0: no records, next offset 0" in overview
    assert overview[-1] == "topic jobs: 4 records in 4 partitions"
    checkpoint = lines_of(capsys, "inspect", path, "--checkpoint")
    assert [line.partition(", id")[0] for line in checkpoint if line.startswith("topic jobs")] == [
        f"topic jobs, partition {number}" for number in range(4)
    ]


def test_batches_cover_all_partitions_or_one(path: str, capsys: Capture) -> None:
    batches = ("inspect", path, "--topic", "jobs", "--batches")
    assert [line.partition(":")[0] for line in lines_of(capsys, *batches)] == [
        "topic jobs, partition 0",
        "topic jobs, partition 1",
        "offset 0",
        "topic jobs, partition 3",
        "offsets 0 to 2",
    ]
    for chosen, expected in (((), [1, 3]), (("--partition", "3"), [3]), (("--partition", "2"), [])):
        _, shown = json_of(capsys, *batches, *chosen)
        assert [each["partition"] for each in shown["batches"]] == expected


@pytest.mark.parametrize("chosen", [("jobs", "--partition", "3"), ("jobs:3",)])
def test_record_of_a_partition(path: str, capsys: Capture, chosen: tuple[str, ...]) -> None:
    lines = lines_of(capsys, "inspect", path, "--record", "1", "--topic", *chosen)
    assert (lines[0], lines[-1]) == ("topic jobs, partition 3, offset 1", "  value, 1 byte: 'b'")


@pytest.mark.parametrize(
    ("number", "problem"), [("2", "offset 0"), ("4", "no partition 4 of topic 'jobs'")]
)
def test_record_of_empty_or_missing_partition(
    path: str, capsys: Capture, number: str, problem: str
) -> None:
    assert main(["inspect", path, "--record", "0", "--topic", "jobs", "--partition", number]) != 0
    assert problem in capsys.readouterr().err

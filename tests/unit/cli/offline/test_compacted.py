"""`distlog verify` and `distlog inspect` show the hidden logs of a compacted partition."""

from itertools import islice
from pathlib import Path
from random import Random

import pytest

from distlog.base.disk import RealDisk
from distlog.cli.main import main
from distlog.state.commands import Append, CreateTopic, RaiseLevel
from distlog.storage.segment_files import SegmentLimits
from tests.support.compacted import compacted, kafka_block, keyed, pass_commands
from tests.support.directories import Capture, json_of
from tests.support.node_files import NodeFiles
from tests.support.partitions import partition_named


@pytest.fixture
def path(tmp_path: Path) -> str:
    """A node with a compacted topic `t` and an unfinished pass.

    The clean log has offsets 2 and 3, and the topic's own log has offset 4.
    """
    node = NodeFiles(RealDisk(), str(tmp_path / "n1"), random=Random(1))
    created = CreateTopic("t", SegmentLimits(), settings=compacted())
    node.commit(RaiseLevel(4), created, timestamp_ms=1)
    partition = node.machine.partition_by_name(partition_named("t"))
    for term, keys, step_count in ((2, b"abab", 3), (3, b"a", 2)):
        block = kafka_block([keyed(bytes([key]), b"term %d" % term) for key in keys])
        node.commit(Append(partition.partition_id, block), timestamp_ms=2)
        node.elect(term)
        for command in islice(pass_commands(node, partition), step_count):
            node.commit(command, timestamp_ms=3)
    node.checkpoint()
    node.close()
    return node.directory.path


def output_of(capsys: Capture, *arguments: str, status: int = 0) -> str:
    assert main(list(arguments)) == status
    return "".join(capsys.readouterr())


def test_verify_counts_records_and_not_gaps(path: str, capsys: Capture) -> None:
    lines = output_of(capsys, "verify", path).replace(f"{path}: ", "").splitlines()
    assert [line.partition(" in ")[0] for line in lines[1:]] == [
        "topic t (compacted part): offsets 0 to 3",
        "topic t (unfinished compaction): offsets 0 to 4",
        "topic t: offsets 4 to 4",
        "nothing is wrong with 3 records",
    ]


def test_verify_finds_damage_in_the_clean_log(path: str, capsys: Capture) -> None:
    (log,) = [
        each
        for each in json_of(capsys, "inspect", path)[1]["topics"]
        if each.get("role") == "clean"
    ]
    store = Path(log["path"]) / f"{0:020d}.log"
    store.write_bytes(store.read_bytes().replace(b"term", b"tern"))
    assert (
        "(compacted part): offsets 0 to 3"
        in output_of(capsys, "verify", path, status=1).partition("damaged")[0]
    )


def test_inspect_reads_both_logs(path: str, capsys: Capture) -> None:
    record = ("inspect", path, "--topic", "t", "--raw", "--record")
    assert [output_of(capsys, *record, offset) for offset in "34"] == ["term 2", "term 3"]
    assert "offset 2" in output_of(capsys, *record, "1", status=1)
    batches = output_of(capsys, "inspect", path, "--topic", "t", "--batches").splitlines()
    assert [line.split(",")[0] for line in batches if not line.startswith(" ")] == [
        "topic t (compacted part):",
        "offsets 0 to 3: 2 records",
        "topic t:",
        "offset 4: 1 record",
    ]


def test_inspect_shows_commands_and_state(path: str, capsys: Capture) -> None:
    assert "finish cleaning" in output_of(capsys, "inspect", path, "--journal")
    assert "append cleaned" in output_of(capsys, "inspect", path, "--journal", "--json")
    checkpoint = output_of(capsys, "inspect", path, "--checkpoint")
    assert "topic t (compacted part), id " in checkpoint
    assert "no tombstone to remove before offset 4" in checkpoint

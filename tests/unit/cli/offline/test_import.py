"""`distlog import` turns a legacy directory into a node's data directory."""

import shutil
from pathlib import Path
from random import Random

from distlog.base.disk import RealDisk
from distlog.cli.main import main
from distlog.cli.offline.import_legacy import adopt
from distlog.cluster.replica.checkpoints import recover
from distlog.errors import DataDirectoryUnusable
from distlog.offline.stopped_node import survey_directory
from distlog.storage.data_directory import DataDirectory
from tests.support.directories import LEGACY, RECORDS, Capture, tree
from tests.support.simulated_disk import SimulatedDisk
from tests.support.single_reads import read_record


def test_node_starts_from_imported_directory(tmp_path: Path, capsys: Capture) -> None:
    before = tree(LEGACY)
    path = tmp_path / "new" / "n7"
    arguments = ["import", str(LEGACY), "--data-dir", str(path), "--node-id", "n7"]
    assert main(arguments) == 0
    assert capsys.readouterr().out.splitlines() == [
        f"imported 8 records into topic default of {path}",
        f"start it with: distlog serve --node-id n7 --data-dir {path}",
    ]
    assert tree(LEGACY) == before
    directory = DataDirectory.open(RealDisk(), str(path), "n7", Random(1))
    assert directory.voters == {"n7": directory.directory_id}
    recovered = recover(
        RealDisk(),
        journal_path=directory.journal_path,
        checkpoint_path=directory.checkpoint_path,
        topics_path=directory.topics_path,
    )
    topic = recovered.state_machine.topic_by_name("default")
    assert topic is not None
    assert [read_record(topic.partitions[0].log, offset) for offset in range(8)] == RECORDS
    assert (recovered.journal.last_index, recovered.state_machine.last_applied_index) == (2, 2)
    assert recovered.image is not None
    assert recovered.image.configuration.cluster_id == directory.cluster_id
    recovered.state_machine.close()
    recovered.journal.close()
    directory.close()


def test_non_empty_target_is_refused(node: Path, capsys: Capture) -> None:
    before = tree(node)
    assert main(["import", str(LEGACY), "--data-dir", str(node)]) == 1
    assert "not empty" in capsys.readouterr().err
    assert tree(node) == before


def test_invalid_source_creates_nothing(
    node: Path, log_path: Path, tmp_path: Path, capsys: Capture
) -> None:
    target = tmp_path / "target"
    for path in (node, log_path, tmp_path / "none"):
        assert main(["import", str(path), "--data-dir", str(target)]) == 1
        assert not target.exists()
    assert "No such file" in capsys.readouterr().err


def test_source_is_not_modified(tmp_path: Path, capsys: Capture) -> None:
    legacy = tmp_path / "legacy"
    shutil.copytree(LEGACY, legacy)
    before = tree(legacy)
    for target in (legacy, legacy / "data", legacy / ".." / "legacy" / "n1"):
        assert main(["import", str(legacy), "--data-dir", str(target)]) == 1
        assert "must not change" in capsys.readouterr().err
    assert tree(legacy) == before


def test_default_node_id_matches_serve(tmp_path: Path, capsys: Capture) -> None:
    target = str(tmp_path / "target")
    assert main(["import", str(LEGACY), "--data-dir", target, "--node-id", "no good"]) == 2
    assert "node-id" in capsys.readouterr().err
    assert not Path(target).exists()


def test_import_is_atomic_under_power_cuts() -> None:
    disk = SimulatedDisk()
    disk.make_directory("/legacy")
    for suffix, name in ((".log", "log"), (".idx", "idx")):
        data = (LEGACY / f"{0:020d}{suffix}").read_bytes()[: 1000 if name == "log" else 160]
        file = disk.open(f"/legacy/{0:020d}{suffix}", create=True)
        file.write_at(0, [data])
        file.sync()
    disk.sync_directory("/legacy")
    survivors: list[SimulatedDisk] = []
    random = Random(3)
    disk.hook = lambda operation, path: survivors.extend(disk.crash(random) for _ in range(3))
    adopt(disk, "/legacy", "/n1", "n1", random=Random(1), now_ms=5)
    disk.hook = None
    survivors.append(disk.crash(random))
    outcomes = set()
    for survivor in survivors:
        try:
            survey_directory(survivor, "/n1", deep=False)
        except DataDirectoryUnusable:
            outcomes.add("refused")
            continue
        look = survey_directory(survivor, "/n1", deep=True)
        assert look.all_faults() == []
        assert [topic.log.next_offset for topic in look.partitions] == [8]
        outcomes.add("whole")
    assert outcomes == {"refused", "whole"}
    assert len(survivors) > 100

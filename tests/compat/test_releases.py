"""This version opens, verifies, inspects and serves older versions' data, byte for byte."""

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.base.disk import RealDisk
from distlog.base.levels import HIGHEST_LEVEL
from distlog.cli.main import main
from distlog.cluster.replica.checkpoints import recover
from distlog.errors import OffsetInGap
from distlog.offline.stopped_node import DirectorySurvey, survey_directory
from distlog.offline.stored_records import producer_of, record_of
from distlog.records.partitions import log_name, split_log_name
from distlog.security.passwords import is_password_of
from distlog.storage.data_directory import DataDirectory
from tests.compat.write_release import LEVELS, RELEASES, write
from tests.support.directories import tree
from tests.support.process_cluster import NodeProcess, random_host, until

VERSIONS = sorted(path.stem for path in RELEASES.glob("*.json"))


@pytest.fixture(params=VERSIONS)
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A copy of a release's directory, because opening may change it."""
    path = tmp_path / request.param
    shutil.copytree(RELEASES / request.param, path)
    shutil.copy(RELEASES / f"{request.param}.json", tmp_path)
    return path


def holds(release: Path) -> dict[str, Any]:
    """Return the release's expected contents."""
    found: dict[str, Any] = json.loads(release.with_name(release.name + ".json").read_text())
    return found


def test_every_level_has_a_directory() -> None:
    assert sorted(LEVELS) == VERSIONS, "python -m tests.compat.write_release NAME"
    assert set(LEVELS.values()) == set(range(1, HIGHEST_LEVEL + 1))


@pytest.mark.parametrize("version", LEVELS)
def test_this_version_writes_the_same_bytes(version: str, tmp_path: Path) -> None:
    """A cluster that uses no newer feature can go back to the release."""
    path = tmp_path / version
    assert write(path, version) == holds(RELEASES / version)
    written = tree(path)
    kept = tree(RELEASES / version)
    assert sorted(written) == sorted(kept)
    for name in kept:
        assert written[name] == kept[name], name


def test_a_release_is_small() -> None:
    for version in VERSIONS:
        assert sum(map(len, tree(RELEASES / version).values())) < 300_000


def test_release_is_intact_and_unchanged_by_reads(
    release: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = tree(release)
    assert main(["verify", str(release)]) == 0
    for flag in ([], ["--checkpoint"], ["--journal"], ["--producers"], ["--batches"], ["--json"]):
        assert main(["inspect", str(release), *flag]) == 0
    capsys.readouterr()
    assert tree(release) == before


def test_release_has_expected_contents(release: Path) -> None:
    look = survey_directory(RealDisk(), str(release), deep=True)
    harmless = "belongs to shard 0", "created after the checkpoint"
    notes = [note for note in look.all_notes() if not any(text in note for text in harmless)]
    assert (look.all_faults(), notes) == ([], [])
    expected = holds(release)
    # A partition without records may have no files.
    assert {each.log_name: each.partition_id for each in look.partitions} == {
        name: topic["topic_id"] for name, topic in expected["topics"].items() if topic["records"]
    }
    assert look.journal is not None
    assert (look.journal.last_index, look.journal.term) == (
        expected["last_index"],
        expected["term"],
    )
    for name, topic in expected["topics"].items():
        if topic["records"]:
            assert shown_records(look, name, topic["start_offset"]) == topic["records"]


def shown_records(look: DirectorySurvey, name: str, start_offset: int) -> list[dict[str, Any]]:
    (log,) = (each.log for each in look.partitions if each.log_name == name)
    shown = []
    for offset in range(start_offset, log.next_offset):
        try:
            record = record_of(RealDisk(), log, offset)
        except OffsetInGap:
            continue
        assert record.is_intact
        fields: dict[str, Any] = {"offset": offset, "timestamp_ms": record.timestamp_ms}
        fields["value"] = record.value.hex()
        if record.key is not None:
            fields["key"] = record.key.hex()
        if record.batch.attributes:
            fields["headers"] = {each: content.hex() for each, content in record.headers}
        shown.append(fields)
    return shown


def test_a_release_opens_at_its_checkpoint(release: Path) -> None:
    disk = RealDisk()
    directory = DataDirectory.open_offline(disk, str(release))
    recovered = recover(
        disk,
        journal_path=directory.journal_path,
        checkpoint_path=directory.checkpoint_path,
        topics_path=directory.topics_path,
    )
    image = recovered.image
    assert image is not None
    producers = [producer_of(row) for row in image.producer_rows]
    expected = holds(release)["producers"]
    assert {str(each.producer_id) for each in producers} == set(expected)
    names = {each.partition_id: log_name(*each.name) for each in image.partitions}
    for each in producers:
        if each.is_kafka:
            (window,) = each.windows
            sequences = expected[str(each.producer_id)]["next_sequence"]
            assert window.next_sequence == sequences[names[window.topic_id]]
    assert recovered.journal.last_index == holds(release)["last_index"]
    marks = {each.partition_id: each.mark for each in image.partitions}
    machine = recovered.state_machine
    parked = [each.partition for each in machine.topic_table.parked.values()]
    logs = {each.partition_id: each.log.mark() for each in (*machine.partitions(), *parked)}
    assert logs == marks
    recovered.state_machine.close()
    recovered.journal.close()
    directory.close()


@pytest.mark.parametrize("release", [name for name in LEVELS if LEVELS[name] >= 3], indirect=True)
def test_tables_are_kept(release: Path) -> None:
    """Half of them are in the checkpoint, and half only in the journal."""
    disk = RealDisk()
    expected = holds(release)
    directory = DataDirectory.open_offline(disk, str(release))
    recovered = recover(
        disk,
        journal_path=directory.journal_path,
        checkpoint_path=directory.checkpoint_path,
        topics_path=directory.topics_path,
    )
    machine = recovered.state_machine
    journal = recovered.journal
    for raft_index in range(machine.last_applied_index + 1, journal.last_index + 1):
        entry = journal.entry(raft_index)
        machine.apply_payload(raft_index, entry.term, entry.payload)

    groups = machine.groups
    offsets = {name: sorted(map(list, groups.offsets_of(name))) for name in groups.names()}
    assert offsets == expected["groups"]
    assert groups.lifetime_ms == expected.get("offset_lifetime_ms")
    assert {groups.find(name).member_ids for name in offsets} == {frozenset({"worker-1"})}
    users = {user.name: user.credentials[0] for user in machine.users.all()}
    assert users.keys() == expected["passwords"].keys()
    assert all(len(user.credentials) == 1 for user in machine.users.all())
    assert all(is_password_of(expected["passwords"][name], users[name]) for name in users)
    assert sorted(" ".join(rule.row) for rule in machine.policy.rules) == expected["rules"]
    (events,) = (topic for topic in machine.topics() if topic.name == "events")
    assert events.settings.record_size_max == expected["record_size_max"]
    for queue, ranges in expected.get("letter_ranges", {}).items():
        letters = machine.topic_by_name(f"{queue}.dead").topic_id
        found = machine.queues.by_name[queue].letter_ranges(letters)
        assert [[offsets.start, offsets.stop] for offsets in found] == ranges
    for name, (first, end) in expected.get("gaps", {}).items():
        assert machine.gaps.records_end(machine.topic_by_name(name).topic_id, end) == first
    machine.close()
    journal.close()
    directory.close()


# --- Served by a node -----------------------------------------------------------------------------


def test_node_serves_release_directory(release: Path, tmp_path: Path) -> None:
    node = NodeProcess("n1", release, random_host(), tmp_path / "n1.out")
    node.arguments = ["--data-dir", str(release), "--node-id", "n1"]
    node.arguments += ["--listen", node.address, "--peer-listen", node.peer_address]
    try:
        asyncio.run(read_all(node, holds(release)))
    finally:
        node.close()


async def read_all(node: NodeProcess, expected: dict[str, Any]) -> None:
    node.start()

    async def is_ready() -> bool:
        return node.is_running and "is ready for clients" in node.says()

    await until(is_ready, "n1 leads")
    async with grpc.aio.insecure_channel(node.address) as channel:
        stub = log_pb2_grpc.LogStub(channel)
        for name, topic in expected["topics"].items():
            found = []
            topic_name, partition = split_log_name(name)
            request = log_pb2.ConsumeRequest(topic=topic_name, partition=partition)
            for record in topic["records"]:
                request.offset = record["offset"]
                found.append(served_fields(await stub.Consume(request), record))
            assert found == topic["records"]
            if topic["start_offset"]:
                request.offset = topic["start_offset"] - 1
                with pytest.raises(grpc.aio.AioRpcError, match="is not in"):
                    await stub.Consume(request)
        for producer_id, producer in expected["producers"].items():
            if producer.get("is_kafka"):
                continue
            for name, sequence in producer["next_sequence"].items():
                answer = await stub.Produce(
                    log_pb2.ProduceRequest(
                        record=b"sent again",
                        topic=name,
                        producer_id=int(producer_id),
                        producer_epoch=producer["epoch"],
                        sequence=sequence - 1,
                    )
                )
                assert answer.duplicate, "the producer is remembered"
    assert await node.terminate() == 0


def served_fields(answer: log_pb2.ConsumeResponse, wanted: dict[str, Any]) -> dict[str, Any]:
    """Convert a response to the record format of the release's description."""
    fields: dict[str, Any] = {"offset": answer.offset, "timestamp_ms": answer.timestamp_ms}
    fields["value"] = answer.record.hex()
    if answer.HasField("key"):
        fields["key"] = answer.key.hex()
    if answer.headers or "headers" in wanted:
        fields["headers"] = {header.name: header.value.hex() for header in answer.headers}
    return fields

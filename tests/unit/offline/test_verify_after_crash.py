"""After a power cut at any point, verify finds no fault in a node's acknowledged data."""

from collections.abc import Callable
from functools import partial
from itertools import islice
from random import Random

import pytest

from distlog.cluster.replica.checkpoints import recover
from distlog.errors import DataDirectoryUnusable
from distlog.offline.stopped_node import DirectorySurvey, survey_directory
from distlog.records.block import Block
from distlog.state.commands import (
    Append,
    Command,
    CreateTopic,
    DeleteTopic,
    OpenProducer,
    ProducerStamp,
    TrimTopic,
)
from distlog.state.results import ProducerOpened
from distlog.storage.data_directory import DataDirectory
from distlog.storage.log_mark import MarkFile
from distlog.storage.segment_files import SegmentLimits
from tests.support.node_files import NodeFiles
from tests.support.simulated_disk import SimulatedDisk

LIMITS = SegmentLimits(store_size_max=4096, row_count_max=16)
PATH = "/n1"


def run_workload(disk: SimulatedDisk, random: Random) -> None:
    """Perform every kind of file operation that a node performs."""
    now_ms = 1_700_000_000_000
    node = NodeFiles(disk, PATH, random=random, file_size_max=1024)
    opened = node.commit(CreateTopic("orders", LIMITS), OpenProducer(0), timestamp_ms=now_ms)[1]
    assert isinstance(opened, ProducerOpened)
    orders = next(topic.topic_id for topic in node.machine.topics() if topic.name == "orders")
    for step in range(21):
        now_ms += 10
        block = Block.from_records([b"%d" % step * random.randrange(20) for _ in range(5)])
        stamp = ProducerStamp(opened.producer_id, opened.epoch, step)
        commands: list[Command] = [Append(orders, block, stamp)]
        if step % 3 == 0:
            commands.append(Append(1, block))
        node.commit(*commands, timestamp_ms=now_ms)
        node.sync()
        if step % 5 == 4:
            node.commit(TrimTopic(orders, 5 * step), timestamp_ms=now_ms)
        if step == 13:
            node.propose(Append(1, block), timestamp_ms=now_ms)
            node.sync()
            node.take_back()
            node.elect(2)
        if step % 6 == 5:
            node.checkpoint()
    node.commit(DeleteTopic(orders), timestamp_ms=now_ms)
    node.checkpoint()
    node.commit(CreateTopic("orders", LIMITS), timestamp_ms=now_ms)
    node.close()


def survivors_of(
    disk: SimulatedDisk, act: Callable[[], object], random: Random
) -> list[SimulatedDisk]:
    """Return the disk states left by a power cut or a kill before each operation of `act`."""
    survivors: list[SimulatedDisk] = []
    disk.hook = lambda operation, path: survivors.extend((disk.crash(random), disk.kill()))
    act()
    disk.hook = None
    return survivors


def start(disk: SimulatedDisk) -> None:
    """Perform the file operations of a node's start."""
    directory = DataDirectory.open(disk, PATH, "n1", Random(1))
    recovered = recover(
        disk,
        journal_path=directory.journal_path,
        checkpoint_path=directory.checkpoint_path,
        topics_path=directory.topics_path,
        journal_file_size_max=1024,
    )
    recovered.state_machine.close()
    recovered.journal.close()
    directory.close()


def is_synced_ahead(disk: SimulatedDisk, survey: DirectorySurvey) -> bool:
    """Tell whether a log was synced beyond its checkpoint."""
    known = survey.checkpoint.marks() if survey.checkpoint else {}
    marks = [
        (MarkFile.open(disk, each.log.path), known[each.partition_id])
        for each in survey.partitions
        if each.partition_id in known
    ]
    return any(own is not None and own.mark != mark for own, mark in marks)


@pytest.mark.slow
def test_power_cut_leaves_no_fault() -> None:
    disk = SimulatedDisk()
    outcomes = {"not initialised": 0, "whole": 0, "synced ahead": 0}
    for survivor in survivors_of(disk, lambda: run_workload(disk, Random(1)), Random(7)):
        try:
            survey_directory(survivor, PATH, deep=False)
        except DataDirectoryUnusable:
            outcomes["not initialised"] += 1
            continue
        survey = survey_directory(survivor, PATH, deep=True)
        assert survey.all_faults() == []
        outcomes["whole"] += 1
        if is_synced_ahead(survivor, survey):
            outcomes["synced ahead"] += 1
    assert outcomes["whole"] > 400, outcomes
    assert outcomes["not initialised"] < 50, outcomes
    assert outcomes["synced ahead"] > 20, outcomes


@pytest.mark.slow
def test_power_cut_during_recovery_leaves_no_fault() -> None:
    disk = SimulatedDisk()
    random = Random(8)
    crash_images = survivors_of(disk, lambda: run_workload(disk, Random(1)), random)
    later = crash_images[len(crash_images) // 4 :]
    random.shuffle(later)
    with_cuts = (
        each for each in later if is_synced_ahead(each, survey_directory(each, PATH, deep=False))
    )
    cut = 0
    for before in (*later[:2], *islice(with_cuts, 3)):
        ahead = is_synced_ahead(before, survey_directory(before, PATH, deep=False))
        for survivor in survivors_of(before, partial(start, before), random):
            survey = survey_directory(survivor, PATH, deep=True)
            assert survey.all_faults() == []
            cut += ahead and not is_synced_ahead(survivor, survey)
    assert cut, "no start had anything to cut"

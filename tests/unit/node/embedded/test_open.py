"""An embedded log has a node's files and the client's API, and uses no network."""

import asyncio
import logging
import shutil
from collections.abc import Callable, Coroutine
from pathlib import Path
from random import Random
from typing import Any

import pytest

import distlog
from distlog.base.disk import RealDisk, RealFile
from distlog.base.kernel_sync import KernelSync
from distlog.errors import (
    CorruptCheckpoint,
    DataDirectoryInUse,
    DataDirectoryUnusable,
    DiskFailed,
    OffsetOutOfRange,
    TopicNotFound,
)
from distlog.storage.data_directory import DataDirectory
from distlog.testing import node
from tests.support.running import run_by

TIMEOUT_S = 60


def run(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def within_time() -> None:
        async with asyncio.timeout(TIMEOUT_S):
            await scenario()

    asyncio.run(within_time())


def values(path: Path, topic: str = "") -> list[bytes]:
    with distlog.open(path) as log:
        return [record.value for record in log.consume(topic, end="latest")]


@pytest.mark.slow
def test_node_and_embedded_log_share_directory(tmp_path: Path) -> None:
    path = tmp_path / "data"
    with distlog.open(path) as log:
        log.create_topic("orders")
        assert log.produce("orders", b"embedded") == 0
    with node(data_dir=str(path)) as found, distlog.SyncClient(found.address) as client:
        assert [record.value for record in client.consume("orders", end="latest")] == [b"embedded"]
        assert client.produce("orders", b"of a node") == 1
    assert values(path, "orders") == [b"embedded", b"of a node"]


def test_acknowledged_records_survive_crash(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with distlog.open(tmp_path / "data") as log:
            async with log.producer() as producer:
                await producer.produce_many(b"%d" % number for number in range(1000))
            # The copy is what a kill at this moment would leave.
            # A worker may rename the first checkpoint's file meanwhile.
            unfinished = shutil.ignore_patterns("checkpoint.new")
            shutil.copytree(tmp_path / "data", tmp_path / "left", ignore=unfinished)

    run(scenario)
    assert values(tmp_path / "left") == [b"%d" % number for number in range(1000)]


def test_directory_cannot_be_opened_twice(tmp_path: Path) -> None:
    with distlog.open(tmp_path / "data") as log:
        with (
            pytest.raises(
                DataDirectoryInUse, match=r"data is in use by another distlog\.open of this"
            ),
            distlog.open(tmp_path / "data"),
        ):
            pass
        assert log.produce(b"undisturbed") == 0
    assert values(tmp_path / "data") == [b"undisturbed"]


def test_another_holder_is_blamed_only_after_this_process_has_closed_the_log(
    tmp_path: Path,
) -> None:
    (tmp_path / "link").symlink_to("data")
    with distlog.open(tmp_path / "data"), pytest.raises(DataDirectoryInUse, match="this process"):
        distlog.open(tmp_path / "link").list_topics()
    with (
        DataDirectory.hold(RealDisk(), str(tmp_path / "data")),
        pytest.raises(DataDirectoryInUse, match="another process"),
    ):
        distlog.open(tmp_path / "data").list_topics()


def test_log_works_without_with(tmp_path: Path) -> None:
    # Dropping the log closes it.
    assert distlog.open(tmp_path).produce(b"dropped") == 0
    log = distlog.open(tmp_path)
    assert not hasattr(log, "prodcue")
    assert log.produce(b"closed") == 1
    log.close()
    assert values(tmp_path) == [b"dropped", b"closed"]


def test_parent_of_a_data_directory_is_refused_with_its_name(tmp_path: Path) -> None:
    DataDirectory.open(RealDisk(), str(tmp_path / "n1"), "n1", Random(1)).close()
    with pytest.raises(DataDirectoryUnusable, match="contains the data directory n1"):
        values(tmp_path)


def test_directory_of_multi_node_cluster_is_refused(tmp_path: Path) -> None:
    path = str(tmp_path / "data")
    directory = DataDirectory.open(RealDisk(), path, "n7", Random(1))
    directory.form("c1", {"n7": directory.directory_id, "n8": "0" * 32})
    directory.close()
    with pytest.raises(DataDirectoryUnusable, match="one of several"), distlog.open(path):
        pass
    # The directory has been released.
    DataDirectory.open(RealDisk(), path, "n7", Random(1)).close()


def test_damaged_files_are_reported_and_released(tmp_path: Path) -> None:
    path = tmp_path / "data"
    with distlog.open(path) as log:
        log.produce(b"x")
    (path / "groups" / "0" / "checkpoint").write_bytes(b"no checkpoint")
    for _ in range(2):
        with pytest.raises(CorruptCheckpoint), distlog.open(path):
            pass


def test_program_may_change_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with distlog.open("data/") as log:
        monkeypatch.chdir("/")
        log.create_topic("orders")
        log.produce("orders", b"x")
    assert values(tmp_path / "data", "orders") == [b"x"]


@run_by(run)
async def test_streams_and_errors_match_a_cluster(*, tmp_path: Path) -> None:
    async with distlog.open(tmp_path / "data") as log:
        with pytest.raises(TopicNotFound):
            await log.produce(b"x", topic="absent")
        with pytest.raises(OffsetOutOfRange):
            await log.read(7)
        async with log.consume(start="latest") as records:
            following = asyncio.create_task(anext(aiter(records)))
            # More than a stream holds, in blocks of a megabyte.
            async with log.producer() as producer:
                batches = [await producer.produce_batch([b"x" * 2**20]) for _ in range(20)]
            assert (await following).offset == 0
            assert [(await batch).start for batch in batches] == list(range(20))
            assert [(await anext(aiter(records))).offset for _ in range(19)] == list(range(1, 20))


def test_disk_failure_closes_log_with_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(file: RealFile) -> None:
        raise DiskFailed("journal", "sync", "I/O error")

    async def scenario() -> None:
        async with distlog.open(tmp_path / "data") as log:
            monkeypatch.setattr(RealFile, "sync", fail)
            writing = asyncio.create_task(log.produce(b"x"))
            await failed.wait()
            writing.cancel()

    failed = asyncio.Event()
    monkeypatch.setattr(
        logging.getLogger("distlog.embedded.node"), "critical", lambda *_: failed.set()
    )
    # Force syncs through the method that fails.
    monkeypatch.setattr(KernelSync, "open", lambda: None)
    with pytest.raises(DiskFailed):
        run(scenario)
    monkeypatch.undo()
    assert values(tmp_path / "data") in ([], [b"x"])

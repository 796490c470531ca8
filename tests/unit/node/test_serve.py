"""A node as a process: its limits stay consistent under any settings."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from distlog.base.disk import RealDisk
from distlog.base.kernel_sync import KernelSync
from distlog.base.runtime import ThreadWorker
from distlog.cluster.raft import messages
from distlog.cluster.raft.messages import AppendEntries
from distlog.errors import DiskFailed
from distlog.node.config import ServeConfig
from distlog.node.config.kinds import Address
from distlog.node.real import node_settings, server_limits
from distlog.node.security_setup import reached_by
from distlog.node.serve import _disk, client_address
from distlog.records.block import Block
from distlog.state.commands import ENTRY_HEADER, Append, ProducerStamp, command_size
from distlog.state.entry import CLEANED_ENTRY_SIZE_MAX
from tests.support.running import run_by

MIB = 1 << 20
CONSOLE = {"tls_cert": "n1.pem", "console_listen": Address("127.0.0.1", 8405)}


@pytest.mark.parametrize("record_size_max", [1, MIB, 7 * MIB, 32 * MIB])
def test_largest_record_fits_entry_and_frame(record_size_max: int) -> None:
    settings = node_settings(dataclasses.replace(ServeConfig(), record_size_max=record_size_max))
    block = Block.from_records([b"x" * record_size_max])
    entry_size = ENTRY_HEADER.size + command_size(Append(1, block, ProducerStamp(1, 0, 0)))
    assert entry_size <= settings.replica.raft.entry_size_max
    entries = [(bytes(max(settings.replica.raft.entry_size_max, CLEANED_ENTRY_SIZE_MAX)), 2, 1)]
    message = messages.encode(AppendEntries(1, 1, 1, 1, 1, 1, entries))
    assert len(message) <= settings.peer_limits.raft.frame_size_max


@pytest.mark.parametrize(
    ("changed", "listens"),
    [({}, False), ({"bootstrap": True}, True), ({"peer_listen": Address("10.0.0.1", 8401)}, True)],
)
def test_only_a_node_that_others_may_dial_listens_first(changed, listens: bool) -> None:
    assert node_settings(dataclasses.replace(ServeConfig(), **changed)).listens_first is listens


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({}, "loopback"),
        ({"insecure": True}, "loopback"),
        ({"insecure": True, "listen": Address("10.0.0.1", 8400)}, "anybody"),
        ({"insecure": True, "peer_listen": Address("10.0.0.1", 8401)}, "anybody"),
        (
            {"insecure": True, "kafka_listen": (Address("::1", 1), Address("10.0.0.1", 9092))},
            "anybody",
        ),
        ({"kafka_listen": ()}, "loopback"),
        ({"tls_cert": "n1.pem", "listen": Address("10.0.0.1", 8400)}, "certificates"),
        ({**CONSOLE, "console_listen": None}, "certificates"),
        (CONSOLE, "passwords"),
        ({**CONSOLE, "console_client_certificates": "optional"}, "passwords"),
        ({**CONSOLE, "console_client_certificates": "required"}, "certificates"),
        (
            {**CONSOLE, "console_client_certificates": "required", "client_certificates": "none"},
            "passwords",
        ),
    ],
)
def test_log_says_who_can_reach_node(changed: dict[str, Any], expected: str) -> None:
    assert reached_by(dataclasses.replace(ServeConfig(), **changed)) == expected


@pytest.mark.parametrize(
    ("changed", "told"),
    [
        ({"listen": Address("::1", 0)}, "[::1]:8400"),
        ({"listen": Address("127.0.0.1", 0)}, "127.0.0.1:8400"),
        ({"listen": Address("::", 0), "advertise": Address("fd00::1", 1)}, "[fd00::1]:1"),
    ],
)
def test_advertised_address_is_connectable(changed: dict[str, Any], told: str) -> None:
    assert client_address(dataclasses.replace(ServeConfig(), **changed), 8400) == told


def in_a_worker(story: Callable[[ThreadWorker], Awaitable[None]]) -> None:
    async def run() -> None:
        worker = ThreadWorker("test")
        try:
            await story(worker)
        finally:
            worker.close()

    asyncio.run(run())


@run_by(in_a_worker)
async def test_worker_keeps_order_results_and_errors(worker: ThreadWorker) -> None:
    done: list[int] = []
    futures = [worker.submit(done.append, number) for number in range(100)]
    failing = worker.submit(int, "no number")
    assert await worker.submit(sum, [1, 2]) == 3
    await asyncio.gather(*futures)
    assert done == list(range(100))
    with pytest.raises(ValueError, match="no number"):
        await failing


@run_by(in_a_worker)
async def test_cancelled_job_affects_no_other(worker: ThreadWorker) -> None:
    worker.submit(len, "x").cancel()
    assert await worker.submit(len, "xy") == 2


@pytest.mark.parametrize("by_kernel", [True, False])
def test_worker_syncs_after_earlier_jobs(
    by_kernel: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not by_kernel:
        monkeypatch.setattr(KernelSync, "open", lambda: None)

    async def story(worker: ThreadWorker) -> None:
        file = RealDisk().open(str(tmp_path / "file"), create=True)
        file.write_at(0, [b"x" * 5000])
        for _ in range(20):
            await worker.sync(file)
        order: list[str] = []
        worker.submit(order.append, "before")
        synced = worker.sync(file)
        synced.add_done_callback(lambda _: order.append("synced"))
        await synced
        await asyncio.sleep(0)
        assert order == ["before", "synced"]
        file.close()

    in_a_worker(story)


@run_by(in_a_worker)
async def test_thread_and_kernel_sync_errors_are_raised(
    worker: ThreadWorker, *, tmp_path: Path
) -> None:
    file = RealDisk().open(str(tmp_path / "file"), create=True)
    file.close()
    # Neither accepts a closed descriptor.
    with pytest.raises(DiskFailed, match="file"):
        await worker.sync(file)


def test_connections_get_a_quarter_of_the_descriptors() -> None:
    assert server_limits(ServeConfig(), 1024).connection_count_max == 256
    assert server_limits(ServeConfig(), 1 << 20).connection_count_max == 10_000


def test_removal_is_not_paced_while_a_large_reserve_needs_the_space() -> None:
    size = 16 << 30
    disk = _disk(node_settings(ServeConfig(node_id="n1", disk_reserve_size=size)))
    # A file system that does not preallocate needs the reserve twice, and the margin.
    assert disk.free_size_min >= 2 * size + size // 4

"""How long one request for /metrics, /status or /readyz blocks the event loop of a node.

One node without a network has more and more topics, each with one record.
The figures are CPU time.
"""

import asyncio
import logging
import secrets
import time
from collections.abc import Callable

from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench, run
from distlog.base.runtime import SystemClock
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.node.logs import LogMemory
from distlog.node.monitoring.monitor import Monitor, readyz, status
from distlog.node.node import Node
from distlog.node.real import real_interfaces
from distlog.node.self_report import ProcessFacts
from distlog.node.settings import NodeSettings
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.server.grpc.listen import Listener
from distlog.storage.segment_files import SegmentLimits

LIMITS = SegmentLimits(store_size_max=1 << 16, row_count_max=256)
RECORD = Block.from_records([b"x" * 100])
CREATED_AT_ONCE = 100
# No step of the event loop may take longer.
STALL_MAX_MS = 20.0


async def grow(log: ReplicatedLog, first: int, end: int) -> None:
    """Create topics and append a record to each."""
    for begin in range(first, end, CREATED_AT_ONCE):
        names = [f"topic-{number}" for number in range(begin, min(begin + CREATED_AT_ONCE, end))]
        await asyncio.gather(*(log.admin.create_topic(name, LIMITS) for name in names))
        await asyncio.gather(
            *(log.writes.propose_append(TopicPartition(name, 0), RECORD) for name in names)
        )


def page_ms(page: Callable[[], object], count: int) -> float:
    began_at = time.process_time()
    for _ in range(count):
        page()
    return 1000 * (time.process_time() - began_at) / count


async def measure(bench: Bench) -> list[Figure]:
    place = ("127.0.0.1", 0)
    directory = str(bench.directory / "scraped")
    settings = NodeSettings(
        node_id="n1", data_dir=directory, peer_listen=place, peers={"n1": place}
    )
    node = Node(settings, real_interfaces())
    log = node.replicated_log
    clock = SystemClock()
    listener = Listener(
        log,
        host="127.0.0.1",
        port=0,
        insecure=False,
        random_bytes=secrets.token_bytes,
        now=clock.monotonic,
    )
    monitor = Monitor(ProcessFacts(node, clock, LogMemory()), listener)
    pages = {
        "/metrics": monitor.exposition,
        "/status": lambda: status(monitor),
        "/readyz": lambda: readyz(monitor),
    }
    leads = asyncio.Event()
    log.on_role_change(lambda: leads.set() if log.is_leader else None)
    await node.start("127.0.0.1:1")
    await leads.wait()
    figures = []
    counts = bench.size((1, 2), (100, 1000), (100, 1000, 9_999))
    for first, end in zip((0, *counts), counts, strict=False):
        await grow(log, first, end)
        for name, page in pages.items():
            runs = [page_ms(page, bench.size(1, 20)) for _ in range(bench.runs)]
            figures.append(Figure(f"{name} with {end:,} topics", "ms", runs, at_most=STALL_MAX_MS))
    await node.stop()
    await listener.stop(0)
    return figures


SECTIONS = {"pages": lambda bench: asyncio.run(measure(bench))}

if __name__ == "__main__":
    # The node would warn about the stalls that this program causes.
    logging.getLogger("distlog").addHandler(logging.NullHandler())
    run(__doc__, SECTIONS)

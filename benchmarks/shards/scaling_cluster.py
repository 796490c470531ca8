"""A cluster of several shards for `benchmarks.shards.scaling`, and one measurement on it."""

import itertools
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.cluster import NAMES, running_cluster, until
from benchmarks.harness.processes import busy_percent, processor_s
from benchmarks.harness.program import Bench
from benchmarks.shards.scaling_loads import Load, Place, places_of, running
from distlog.client import Client
from distlog.client.admin import routing_of

PARTITIONS_PER_SHARD = 4
WARM_UP_S = 0.4
SECONDS = 2.0


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement."""

    # The work of all loads in a second.
    rate: float
    # The share of one core that each node has used, by its Kafka address.
    core_shares: Mapping[str, float]
    # The share of all processors that was in use.
    busy_percent: float


class ShardedCluster:
    """Three nodes for each shard.  With one shard, it is an ordinary cluster."""

    def __init__(self, bench: Bench, shard_count: int) -> None:
        """Start the nodes, which run until the benchmark ends."""
        self._bench = bench
        self._topic_numbers = itertools.count()
        self.first = bench.enter_context(running_cluster(bench.directory))
        self._groups = [self.first]
        for shard in range(1, shard_count):
            flags = ("--shard", str(shard), "--first-shard", self.first.addresses("peer"))
            starting = running_cluster(bench.directory, is_started=False, settings=flags)
            self._groups.append(bench.enter_context(starting))
            for name in NAMES:
                self._groups[shard].start(name)
        self.first.call(self._await_shards)
        # By Kafka address.
        self.pids = {
            group.address(name, "kafka"): pid
            for group in self._groups
            for name, pid in group.pids.items()
        }

    async def _await_shards(self, client: Client) -> None:
        async def are_ready() -> bool:
            return len(await routing_of(client).shard_numbers()) == len(self._groups)

        await until(are_ready, "all shards have registered")

    def coordinator(self) -> str:
        """Return the Kafka address of shard 0's leader."""
        return self.first.address(self.first.roles()["leader"], "kafka")

    @contextmanager
    def topic(self, shards: Iterable[int]) -> Iterator[str]:
        """Create a topic on these shards, and delete it afterwards."""
        name = f"load-{next(self._topic_numbers)}"
        numbers = list(map(str, shards))
        configs = {"distlog.shards": ",".join(numbers)} if len(self._groups) > 1 else {}
        count = PARTITIONS_PER_SHARD * len(numbers)
        self.first.call(
            lambda each: each.create_topic(name, partition_count=count, configs=configs)
        )
        yield name
        self.first.call(lambda each: each.delete_topic(name))

    def places(self, topic: str) -> list[Place]:
        return places_of(self.coordinator(), topic)

    def stored_sizes(self) -> list[int]:
        """Return the bytes of the records in each node's directory."""
        return [written_size(group.root / name) for group in self._groups for name in NAMES]

    def sample(self, loads: Sequence[Load], limits: AbstractContextManager[None]) -> Sample:
        """Run loads within `limits`, and measure them after a warm-up.  Raises LoadFailed."""
        self.first.settle()
        with running(loads) as counts, limits:
            time.sleep(WARM_UP_S)
            count_before = sum(counts)
            before_s = {address: processor_s(pid) for address, pid in self.pids.items()}
            began_at = time.perf_counter()
            busy = busy_percent(self._bench.size(0.3, SECONDS))
            taken_s = time.perf_counter() - began_at
            count = sum(counts) - count_before
            shares = {
                address: (processor_s(pid) - before_s[address]) / taken_s
                for address, pid in self.pids.items()
            }
        return Sample(count / taken_s, shares, busy)


def written_size(data_dir: Path) -> int:
    """Return the bytes in a node's segments, without the zeros that it has allocated ahead."""
    stores = data_dir.glob("groups/0/topics/*/*.log")
    return sum(len(each.read_bytes().rstrip(b"\0")) for each in stores)

"""How the cost of every request of both protocols grows with its number of elements.

    python -m benchmarks.profiles.request_growth [--count 100] [--only Offset]

One simulated node with users and rules gets each request with `--count` elements, and with ten
times as many.  The topic in the request has as many partitions.  The elements name different things
that exist, one thing again and again, or new things; the table shows the worst of the three.  Times
are CPU time of this process, so other load on the machine matters little.  They include the
simulated disk.

A request whose time grows more than 20 times is marked, and the program then exits with 1.
A small quadratic term shows only near the limit of 10,000 partitions: use `--count 900` with
`--only` for that.
"""

import argparse
import asyncio
import gc
import logging
import re
import sys
import time
from collections.abc import Sequence
from random import Random
from typing import NamedTuple

from tests.fuzz.flood.cluster import Client, ServedCluster
from tests.fuzz.flood.draw import Draw, Names
from tests.fuzz.flood.grpc_requests import GRPC
from tests.fuzz.flood.kafka_requests import KAFKA, versions_of
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.virtual_loop import VirtualLoop

FACTOR = 10
GROWTH_MAX = 20
# Shorter times are mostly noise, so growth is measured from here.
TIME_MIN_MS = 1.0
# The fastest of so many runs counts.  Requests that fill the cluster run only once.
RUN_COUNT = 2
SETTLE_S = 0.3


class Cost(NamedTuple):
    total_ms: float
    # The longest step of the event loop, in which the node does nothing else.
    step_ms: float
    response_size: int


class TimedLoop(VirtualLoop):
    longest_step_s = 0.0

    def _run_once(self) -> None:
        began_s = time.process_time()
        super()._run_once()
        self.longest_step_s = max(self.longest_step_s, time.process_time() - began_s)


async def cost_of(served: ServedCluster, name: str, draw: Draw) -> Cost:
    loop = served.cluster.loop
    client = Client(await served.leader())
    if name == "JoinGroup":
        # Later versions of JoinGroup first ask for a member id.
        version = 3
    elif name in KAFKA:
        version = versions_of(name)[-1]
    else:
        version = 0
    prepared = await client.prepare(name, draw, version)
    # Let the node finish the checkpoint of the request before.
    await asyncio.sleep(SETTLE_S)
    loop.longest_step_s = 0.0
    began_s = time.process_time()
    responses = await client.send(prepared)
    total_s = time.process_time() - began_s
    client.close()
    return Cost(1000 * total_s, 1000 * loop.longest_step_s, sum(map(len, responses)))


async def costs_at(count: int, requests: Sequence[str]) -> dict[tuple[str, Names], Cost]:
    """Return the cost of each request with each kind of names."""
    # Checkpoints of thousands of partitions would fall into the time of some request.
    cluster = SimulatedCluster(
        asyncio.get_running_loop(), 0, names=("n1",), checkpoint_interval_s=1e6
    )
    # As on a server, the files of all partitions stay open.
    cluster.machines["n1"].disk.descriptor_max = 1 << 20
    await cluster.start()
    served = ServedCluster(cluster, count)
    random = Random(0)
    costs = {}
    await served.start()
    # Requests that create topics, users or rules come last, so that the others find the same
    # cluster at both sizes.
    for name in sorted(requests, key=lambda name: "Create" in name or "Policy" in name):
        for names in Names:
            runs: list[Cost] = []
            for _ in range(1 if "Create" in name else RUN_COUNT):
                if "Delete" in name:
                    await served.restore()
                runs.append(await cost_of(served, name, Draw(random, count, count, names)))
            costs[name, names] = min(runs)
        if "Delete" in name:
            await served.restore()
        gc.collect(0)
    return costs


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100, help="the usual number of elements")
    parser.add_argument("--only", default="", help="only requests whose names match this pattern")
    namespace = parser.parse_args(arguments)
    logging.getLogger("distlog").addHandler(logging.NullHandler())
    requests = [name for name in (*KAFKA, *GRPC) if re.search(namespace.only, name)]
    counts = (namespace.count, FACTOR * namespace.count)
    costs = []
    # A collection takes time by the size of the whole simulation.
    gc.disable()
    try:
        for count in counts:
            with asyncio.Runner(loop_factory=TimedLoop) as runner:
                costs.append(runner.run(costs_at(count, requests)))
    finally:
        gc.enable()
    small, large = costs
    growth = {key: large[key].total_ms / max(small[key].total_ms, TIME_MIN_MS) for key in small}
    print(
        f"| request | names | ms at {counts[0]} | ms at {counts[1]} | growth | longest step, ms | "
        "largest response, KiB | |"
    )
    print("|---" * 8 + "|")
    for name in requests:
        keys = [(name, names) for names in Names]
        worst = max(keys, key=growth.__getitem__)
        step_ms = max(large[key].step_ms for key in keys)
        size = max(large[key].response_size for key in keys)
        print(
            f"| {name} | {worst[1]} | {small[worst].total_ms:.1f} | {large[worst].total_ms:.1f} | "
            f"{growth[worst]:.1f} | {step_ms:.0f} | {size >> 10} | "
            f"{'TOO STEEP' if growth[worst] > GROWTH_MAX else ''} |"
        )
    return int(max(growth.values()) > GROWTH_MAX)


if __name__ == "__main__":
    sys.exit(main())

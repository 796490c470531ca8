"""The bytes that each codec saves of JSON events, and its cost in the client."""

import json
import time
from collections.abc import Sequence
from random import Random

from benchmarks.harness.figures import Figure
from benchmarks.harness.pages import grid, write_table
from benchmarks.harness.program import Bench, run
from distlog.records.block import Block
from distlog.records.kafka.packing import PACKERS, packed


def compression(bench: Bench) -> list[Figure]:
    random = Random(1)
    count = bench.size(100, 10_000)
    block = Block.from_records([_order(random, number) for number in range(count)])
    figures = []
    for codec in PACKERS:
        # The first call imports the codec.
        packed(block, codec)
        times = []
        for _ in range(bench.runs):
            began_at = time.process_time()
            size = packed(block, codec).size
            times.append(1e6 * (time.process_time() - began_at) / count)
        figures.append(Figure(f"`{codec}`: size", "%", [100 * size / block.size]))
        figures.append(Figure(f"`{codec}`: the client's CPU time", "µs/record", times))
    return figures


def _order(random: Random, number: int) -> bytes:
    """Return a shop's order as JSON, about 190 bytes."""
    fields = {
        "order": number,
        "customer": f"{random.getrandbits(64):016x}",
        "at": 1_700_000_000_000 + 17 * number,
        "items": [{"sku": random.randrange(5000), "count": random.randrange(1, 4)} for _ in "ab"],
        "total": random.randrange(100, 50_000) / 100,
        "currency": random.choice(["EUR", "USD", "CHF"]),
        "status": random.choice(["new", "paid", "sent"]),
    }
    return json.dumps(fields).encode()


def write(figures: Sequence[Figure], method: str) -> None:
    """Write the table of the manual."""
    write_table("client.compression", method, *grid(figures, "codec"))


if __name__ == "__main__":
    run(__doc__, {"compression": compression}, write=write)

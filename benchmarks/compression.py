"""What `open_producer(compression=...)` saves of JSON events, and what it costs the client.

    python -m benchmarks.compression [--records 10000]

No cluster is needed: a batch has the same bytes on the wire, in the journal and in the log of every node.
"""

from __future__ import annotations

import argparse
import json
import time
from random import Random

from benchmarks.cluster import machine
from distlog.records.block import Block
from distlog.records.kafka.packing import PACKERS, packed

SEED = 1
RUNS = 5


def event(random: Random, number: int) -> bytes:
    """Return an order as a shop would write it, of about 190 bytes."""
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--records", type=int, default=10_000, help="in a batch")
    arguments = parser.parse_args()
    random = Random(SEED)
    block = Block.from_records([event(random, number) for number in range(arguments.records)])
    print(
        f"{machine()}; {arguments.records} events, {block.size / arguments.records:.0f} bytes each"
    )
    for codec in PACKERS:
        took = []
        for _ in range(RUNS):
            began_at = time.process_time()
            small = packed(block, codec)
            took.append((time.process_time() - began_at) / arguments.records)
        print(
            f"{codec:7} {small.size / block.size:4.0%} of the bytes, {1e6 * min(took):.2f} us a record"
        )


if __name__ == "__main__":
    main()

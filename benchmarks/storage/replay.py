"""The bytes that each kind of reader downloads from an object store, and the time that it takes.

    python -m benchmarks.storage.replay [--size 200] [--partitions 1 16 128 1000] [--only queue]

One simulated node has `--size` MB in its store, in batches of 200 kB.  A request to the fast store
takes 1 ms, and one to the slow store 50 ms, with 80 MB/s for a connection.  The time is virtual and
leaves out the CPU, so other load on the machine does not matter.  A slow reader takes 2 MB/s.  The
delayed jobs become due in random order within 20 s.  There are 50 reads by offset, and 50 searches.
All records have one key, so an ordered queue runs one job of a partition at a time.
A reader that has downloaded ten times the topic is stopped, and its time is `inf`.
"""

import argparse
import logging
from collections.abc import Sequence
from functools import partial

from tests.simulation.object_store.replays import FAST, SLOW, History, Pace, Shape, with_history

STORES = {"fast": FAST, "slow": SLOW}
READERS = (
    *("queue", "slow_queue", "ordered_queue", "group", "slow_group", "kafka", "slow_kafka"),
    *("table", "searches_by_time", "reads_by_offset", "due_jobs"),
)


async def measure(readers: Sequence[str], store: str, pace: Pace, history: History) -> None:
    for reader in readers:
        size, time_s = await history.measure(getattr(History, reader), pace)
        count = history.shape.partition_count
        print(f"| {reader} | {count} | {store} | {size / 1e6:.0f} | {time_s:.1f} |", flush=True)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--size", type=int, default=200, metavar="MB")
    parser.add_argument("--partitions", type=int, nargs="+", default=[1, 16, 128, 1000])
    parser.add_argument("--stores", choices=STORES, nargs="+", default=list(STORES))
    parser.add_argument("--only", choices=READERS, nargs="+", default=READERS)
    options = parser.parse_args(arguments)
    readers = [each for each in READERS if each in options.only]
    print("| reader | partitions | store | downloaded MB | s |\n|---|---|---|---|---|")
    for count in options.partitions:
        shape = Shape(count, max(1, round(5 * options.size / count)))
        for store in options.stores:
            with_history(shape, partial(measure, readers, store, STORES[store]))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    main()

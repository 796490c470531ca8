"""One log on one core, without a node.

speed    Appends and reads, beside copies in memory.
verify   `distlog verify` of files in the page cache, beside their checksum alone.
history  A long log: opening it after kill -9, its memory and its descriptors.
topics   10,000 topics in a process that may open 4,096 files.

Speeds are computed from CPU time, so other load on the machine matters little.
Opening is elapsed time.
"""

from collections.abc import Sequence

from benchmarks.harness.figures import Figure, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.program import Bench, run
from benchmarks.storage.history import history_figures
from benchmarks.storage.speed import MIB, append_figures, read_figures, verify_figures
from benchmarks.storage.topics import topic_figures

OPEN_FILES = 4096
# The manual shows the figures whose names begin with these words.
IN_MANUAL = ("append, blocks of 256", "read, blocks of 256", "one record by", "verify", "opening")


def speed(bench: Bench) -> list[Figure]:
    return [
        *append_figures(bench.directory, bench.runs, bench.size(1, 256) * MIB),
        *read_figures(bench.directory, bench.runs, bench.size(4, 64) * MIB),
    ]


def verify(bench: Bench) -> list[Figure]:
    return verify_figures(bench.directory, bench.runs, bench.size(1, 1024) * MIB)


def history(bench: Bench) -> list[Figure]:
    size = bench.size(4 * MIB, 1 << 30, 10 << 30)
    # The index takes 16 bytes for each record of 108, and the runs append more.
    bench.require_space(2 * size)
    return history_figures(bench.directory, bench.runs, size, bench.size(1, 16) * MIB)


def topics(bench: Bench) -> list[Figure]:
    return topic_figures(bench.directory, bench.size(5, 10_000), OPEN_FILES)


def write(figures: Sequence[Figure], method: str) -> None:
    rows = [
        (figure.name, with_range(figure.runs, figure.unit))
        for figure in figures
        if figure.name.startswith(IN_MANUAL)
    ]
    write_table("storage", method, ("", "distlog"), rows)


SECTIONS = {each.__name__: each for each in (speed, verify, history, topics)}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)

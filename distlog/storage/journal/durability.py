"""The per-node setting for how durable an entry must be before the node acknowledges it."""

from enum import Enum


class Durability(Enum):
    """The values of `--durability`."""

    # Acknowledge after the fsync.  The entry survives a power cut.
    FSYNC = "fsync"
    # Acknowledge after the write to the page cache.
    # The entry survives a kill of the process, but a power cut can lose it.
    OS = "os"

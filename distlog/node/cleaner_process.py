"""Runs the cleaner in a child process.

In a thread, the cleaner would take the interpreter's lock from the event loop, and delay every
write.

    node -- a job --> child: reads the files, and writes none
         <-- one message for each step --

A message is a MessagePack array.  The socket's buffer limits how far the child runs ahead.  This
module imports little, because the child imports it.
"""

import gc
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgpack

from distlog.base.disk import RealDisk
from distlog.cluster.compaction.cleaner import (
    CleanBatch,
    CleaningJob,
    PassEnd,
    SegmentSource,
    Step,
    clean,
)
from distlog.errors import CorruptBatch
from distlog.node.child import OnDemandChild, receive, send
from distlog.records.block import ATTRIBUTE_KAFKA, Block

# A step usually takes milliseconds, but a step with the largest batch takes some seconds.
# After this time, the leader kills the process, and starts the pass again later.
STEP_TIMEOUT_S = 120.0
# The kinds of the child's messages.
ALIVE, BATCH, END, DAMAGE, FAILURE = range(5)


class CleanerProcess(OnDemandChild):
    """A `Cleaner` (cluster/compaction/compaction.py).

    The first pass starts the child, and `release` ends it.
    """

    def __init__(self) -> None:
        super().__init__(__name__, STEP_TIMEOUT_S)

    def steps(self, job: CleaningJob) -> Iterator[Step]:
        child = self.started()
        connection = child.connection
        _send(connection, job)
        while True:
            message = _receive(connection)
            if message is None:
                status = child.process.wait()
                raise ChildProcessError(f"the cleaner's process has ended with status {status}")
            kind, *fields = message
            if kind == BATCH:
                yield CleanBatch(Block.decode(fields[0], known=ATTRIBUTE_KAFKA), *fields[1:])
            elif kind == DAMAGE:
                raise CorruptBatch(*fields)
            elif kind == FAILURE:
                raise ChildProcessError(fields[0])
            elif kind == END:
                yield PassEnd(*fields)
            else:
                yield None


def serve(descriptor: int) -> None:
    """Run jobs until the socket closes: the child's main function."""
    # The cleaner makes millions of tuples and no cycles.
    gc.disable()
    with socket.socket(fileno=descriptor) as connection, suppress(ConnectionError):
        connection.setblocking(True)
        while (fields := _receive(connection)) is not None:
            clean_log, dirty_log = [[SegmentSource(*each) for each in log] for log in fields[:2]]
            for message in _messages(CleaningJob(clean_log, dirty_log, *fields[2:])):
                _send(connection, message)
            gc.collect()


def _messages(job: CleaningJob) -> Iterator[Sequence[Any]]:
    try:
        for step in clean(RealDisk(), job):
            if isinstance(step, CleanBatch):
                yield BATCH, step.block.encode(), step.timestamp_ms, step.term
            elif step is None:
                yield (ALIVE,)
            else:
                yield END, *step
    except CorruptBatch as error:
        yield DAMAGE, error.path, error.position, error.problem
    except Exception as error:
        yield FAILURE, f"{type(error).__name__}: {error}"


def _send(connection: socket.socket, message: Sequence[Any]) -> None:
    # A path need not be valid UTF-8.
    send(connection, msgpack.packb(message, unicode_errors="surrogateescape"))


def _receive(connection: socket.socket) -> list[Any] | None:
    """Return the next message; None if the other side has ended."""
    data = receive(connection)
    return list(msgpack.unpackb(data, unicode_errors="surrogateescape")) if data else None

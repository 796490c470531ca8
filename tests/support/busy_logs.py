"""Makes logs buffer their small batches, as the logs of a busy node do."""

from distlog.storage.write_buffers import BUSY_BATCH_COUNT, WriteBuffers


def make_busy(buffers: WriteBuffers) -> None:
    """End a tick in which the node was busy."""
    for _ in range(BUSY_BATCH_COUNT):
        buffers.admits(0)
    buffers.tick(may_buffer=True)

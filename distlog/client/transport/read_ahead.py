"""The memory that the streams of one consumer share for batches that the program has not taken.

A stream that stops reading saves little: gRPC goes on to buffer about 4 MiB for it.  Only the end
of its call frees that memory.  So only a few streams may stop, and each needs a *slot* for that:

    a batch arrives --+-- the stream has a slot, or gets one --> kept; the stream may stop reading
                      +-- it is small, and the pool has room --> kept; the stream reads on
                      '-- otherwise --> dropped; the stream ends, and its reader waits for a slot

A slot always takes a batch, however large.  It becomes free when its partition has no more batches
at hand.  While readers wait, it also becomes free after TURN_S, so that no partition starves.
A consumer with at most SLOT_COUNT_MIN partitions never drops a batch.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict

# The smallest read-ahead of a partition, in bytes.
PREFETCH_SIZE_MIN = 64 << 10
SLOT_COUNT_MIN = 16
# A larger `prefetch_size` gives a slot for each so many bytes.
SLOT_SIZE = 4 << 20
# The streams without a slot hold this many bytes together, or `prefetch_size` if that is more.
POOL_SIZE_MIN = 16 << 20
# The most bytes of one such stream.  A node's usual response has 256 KiB.
SMALL_SIZE_MAX = 384 << 10
# How long a partition keeps its slot while others wait.  Each change drops what was read ahead.
TURN_S = 5.0
# Waiting readers get only half of the slots, so that running streams find the others free.  But
# they get any slot that becomes free after this time without an admission.
ADMISSION_INTERVAL_S = 0.1


class NoRoom(Exception):
    """A stream has ended to save memory.  Its reader continues after `Share.wait_for_slot`."""


class ReadAhead:
    """The slots and the pool of one consumer."""

    def __init__(self, prefetch_size: int) -> None:
        self.prefetch_size = prefetch_size
        self.pool_size_max = max(POOL_SIZE_MIN, prefetch_size)
        self._slot_count = max(SLOT_COUNT_MIN, prefetch_size / SLOT_SIZE)
        # The bytes that the shares without a slot hold.
        self.pool_size = 0
        # The shares that have a slot, each with the start of its turn on the loop's clock.
        self.slots: dict[Share, float] = {}
        # The shares that wait for a slot, in order.
        self.waiting: OrderedDict[Share, asyncio.Future[None]] = OrderedDict()
        self._admitted_at = -math.inf

    def share(self, partition_count: int) -> Share:
        """Return the share of one reader among so many."""
        return Share(self, max(PREFETCH_SIZE_MIN, self.prefetch_size // max(1, partition_count)))

    @property
    def has_free_slot(self) -> bool:
        return len(self.slots) + 1 <= self._slot_count

    def admit(self) -> None:
        """Give free slots to waiting readers."""
        while self.waiting and self.has_free_slot:
            share, admitted = next(iter(self.waiting.items()))
            if admitted.cancelled():
                del self.waiting[share]
                continue
            now = admitted.get_loop().time()
            is_overdue = now > self._admitted_at + ADMISSION_INTERVAL_S
            if len(self.slots) >= self._slot_count / 2 and not is_overdue:
                return
            del self.waiting[share]
            self.slots[share] = now
            self._admitted_at = now
            admitted.set_result(None)


class Share:
    """The memory that one reader holds: its stream's batches, and the one that it returned last."""

    def __init__(self, read_ahead: ReadAhead, prefetch_size: int) -> None:
        self._read_ahead = read_ahead
        self._prefetch_size = prefetch_size
        # The bytes that the reader holds, and the part of them that counts towards the pool.
        self._size = 0
        self._pooled_size = 0

    @classmethod
    def alone(cls, prefetch_size: int) -> Share:
        """Return a share that depends on no other reader."""
        return cls(ReadAhead(prefetch_size), prefetch_size)

    def may_read(self, queued_size: int) -> bool:
        """Tell whether a stream that has queued so many bytes reads another response."""
        return queued_size < self._prefetch_size or self not in self._read_ahead.slots

    def take(self, size: int) -> bool:
        """Count a response that has arrived.  Return False if the stream must drop it, and end."""
        shared = self._read_ahead
        total_size = self._size + size
        if self not in shared.slots:
            fits = total_size <= SMALL_SIZE_MAX and shared.pool_size + size <= shared.pool_size_max
            if shared.has_free_slot and (total_size >= self._prefetch_size or not fits):
                shared.slots[self] = _now()
            elif not fits:
                return False
        self._hold(total_size)
        return True

    def begin_next(self, queued_size: int) -> None:
        """Note that the program is done with the last batch.  Raises NoRoom if the turn is over."""
        shared = self._read_ahead
        if self._size and not queued_size:
            self.release()
            return
        self._hold(queued_size)
        if shared.waiting and queued_size and _now() > shared.slots.get(self, math.inf) + TURN_S:
            raise NoRoom

    async def wait_for_slot(self) -> None:
        """Wait until the reader may open its next stream."""
        shared = self._read_ahead
        if self in shared.slots:
            return
        admitted = asyncio.get_running_loop().create_future()
        shared.waiting[self] = admitted
        try:
            shared.admit()
            await admitted
        finally:
            shared.waiting.pop(self, None)

    def release(self) -> None:
        """Give up the slot and all bytes."""
        self._hold(0)
        if self._read_ahead.slots.pop(self, None) is not None:
            self._read_ahead.admit()

    def _hold(self, size: int) -> None:
        pooled_size = 0 if self in self._read_ahead.slots else size
        self._read_ahead.pool_size += pooled_size - self._pooled_size
        self._pooled_size = pooled_size
        self._size = size


def _now() -> float:
    return asyncio.get_running_loop().time()

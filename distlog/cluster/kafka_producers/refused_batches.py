"""The Kafka batches that follow a refused batch.

A Kafka client sends up to 5 batches to a log without waiting for replies.  If this node refuses
the first batch with a transient error, for example because it is not yet the leader or is
overloaded, the following batches are out of sequence.  A client that gets OutOfSequence may start
a new epoch, in all logs at once.  If the client then retries a batch whose reply was lost, the
batch looks new, and its records are written twice.

So the following batches get the same error as the first.
The client resends all of them in order, and keeps its epoch.
"""

from dataclasses import dataclass

from distlog.errors import (
    DescriptorsExhausted,
    DistlogError,
    NoLeader,
    NotLeader,
    OutOfSequence,
    Overloaded,
    ProducerUnknown,
    ShuttingDown,
    StorageFull,
    TopicNotFound,
    WrongShard,
)
from distlog.records.partitions import TopicPartition
from distlog.state.commands import (
    ProducerStamp,
)
from distlog.state.kafka_producers import BATCH_COUNT

# After these errors, the client retries the same batch.
TRANSIENT_ERRORS = (
    DescriptorsExhausted,
    NoLeader,
    NotLeader,
    Overloaded,
    ShuttingDown,
    StorageFull,
    TopicNotFound,
    WrongShard,
)
# The maximum number of remembered refusals, one per producer and log.  The oldest is evicted first.
REFUSED_COUNT_MAX = 10_000


@dataclass(slots=True)
class _Refused:
    """The error of a refused batch, and the number of following batches that may still arrive."""

    # Only copies of the error are raised: the traceback of a raised error keeps the refused batches
    # in memory.
    error: DistlogError
    following_count: int
    # Whether the batch with sequence 0 is among the refused batches.
    has_first: bool


class RefusedBatches:
    """Remembers the transient refusals of Kafka batches, until their producers retry them."""

    def __init__(self) -> None:
        # By producer id, epoch and partition.
        self._refused: dict[tuple[int, int, TopicPartition], _Refused] = {}

    def __len__(self) -> int:
        return len(self._refused)

    def answer(
        self, stamp: ProducerStamp, partition: TopicPartition, error: DistlogError
    ) -> DistlogError:
        """Return the error for a client whose append was refused immediately with `error`."""
        key = (stamp.producer_id, stamp.epoch, partition)
        if isinstance(error, TRANSIENT_ERRORS):
            earlier = self._refused.pop(key, None)
            has_first = not stamp.sequence or (earlier is not None and earlier.has_first)
            self._refused[key] = _Refused(_copy(error), BATCH_COUNT - 1, has_first)
            if len(self._refused) > REFUSED_COUNT_MAX:
                del self._refused[next(iter(self._refused))]
            return error
        refused = self._refused.get(key)
        if refused is None or not isinstance(error, OutOfSequence | ProducerUnknown):
            return error
        refused.following_count -= 1
        if not refused.following_count:
            # If still more batches arrive before a retry, the client has given up on the refused
            # batch, and must get the real error.
            del self._refused[key]
        return _copy(refused.error)

    def follows_first(self, stamp: ProducerStamp, partition: TopicPartition) -> bool:
        """Tell whether a batch follows a refused batch with sequence 0."""
        refused = self._refused.get((stamp.producer_id, stamp.epoch, partition))
        return refused is not None and refused.has_first and stamp.sequence > 0

    def accepted(self, stamp: ProducerStamp, partition: TopicPartition) -> None:
        """Forget the refusal after an accepted append: the missing batch has arrived."""
        self._refused.pop((stamp.producer_id, stamp.epoch, partition), None)


def _copy(error: DistlogError) -> DistlogError:
    return type(error)(**error.fields())

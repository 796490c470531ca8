"""Chooses the partition of a record if the program does not.

A key selects the same partition as in Kafka's Java client.  So records with the same key go to the
same partition, as long as the number of partitions does not change.

Records without a key go to the partitions in short turns, so that a few jobs already reach
all workers.  Each producer starts at another partition.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Iterator

from distlog.errors import InvalidRequest
from distlog.records.partitions import partition_of_key

# The cluster lets one producer write to this many partitions.
SPREAD_COUNT_MAX = 1000
# Each partition needs a block of its own.  To keep blocks large, a turn takes several records once
# more than this many blocks are open.
OPEN_COUNT = 8
# The most records of one turn.
RUN_COUNT_MAX = 16
# A client remembers this many topics with several partitions: as many as a cluster can have.
TOPIC_COUNT_MAX = 5000


class Turns:
    """Chooses the partitions of one topic for a producer's records without a key."""

    def __init__(self) -> None:
        # The number of the current turn.
        self._turn = 0
        # How many more records the current turn takes.
        self._left_count = 0
        # The partition of turn 0, for this producer and this number of partitions.
        self._first = 0
        self._producer_id = 0
        self._partition_count = 0

    def choose(self, producer_id: int, partition_count: int, open_count: int) -> int:
        """Return the partition of the next record.

        Args:
            open_count: The number of blocks that the producer is filling.
        """
        if open_count <= OPEN_COUNT:
            self._turn += 1
            self._left_count = 0
        elif self._left_count:
            self._left_count -= 1
        else:
            self._turn += 1
            self._left_count = min(open_count - OPEN_COUNT, RUN_COUNT_MAX - 1)
        if producer_id != self._producer_id or partition_count != self._partition_count:
            self._producer_id = producer_id
            self._partition_count = partition_count
            # The id is hashed: the ids of a script's runs grow in equal steps, which would skip
            # partitions.
            self._first = partition_of_key(producer_id.to_bytes(8, "little"), partition_count)
        turn = self._turn % SPREAD_COUNT_MAX if partition_count > SPREAD_COUNT_MAX else self._turn
        return (self._first + turn) % partition_count

    def choices(self, producer_id: int, partition_count: int, open_count: int) -> Iterator[int]:
        """Yield the results of `choose` for ever, at less cost."""
        while True:
            partition = self.choose(producer_id, partition_count, open_count)
            yield partition
            while self._left_count:
                self._left_count -= 1
                yield partition


class KnownPartitions:
    """The known number of partitions of each topic, which decides the partition of a record.

    The client does not ask before it sends a record: the leader refuses a wrong number of
    partitions, and returns the right one.  So the client may forget a topic at any time.
    """

    def __init__(self) -> None:
        # The known numbers of partitions, by topic, the least recently used first.
        # Invariants: every number is above 1, and `_turns` has no other topics.
        self._counts: OrderedDict[str, int] = OrderedDict()
        self._turns: dict[str, Turns] = defaultdict(Turns)

    def count(self, topic: str) -> int:
        """Return the number of partitions of a topic; 1 while it is unknown."""
        return self._counts.get(topic, 1)

    def learn(self, topic: str, partition_count: int) -> None:
        """Store the number of partitions of a topic."""
        if partition_count == 1:
            self._forget(topic)
            return
        self._counts[topic] = partition_count
        self._counts.move_to_end(topic)
        if len(self._counts) > TOPIC_COUNT_MAX:
            self._forget(next(iter(self._counts)))

    def _forget(self, topic: str) -> None:
        self._counts.pop(topic, None)
        self._turns.pop(topic, None)

    def choose(self, topic: str, key: bytes | None, producer_id: int, open_count: int) -> int:
        """Return the partition of a key.  Without a key, `Turns.choose` decides."""
        partition_count = self._counts.get(topic, 1)
        if partition_count == 1:
            return 0
        self._counts.move_to_end(topic)
        if key is not None:
            return partition_of_key(key, partition_count)
        return self._turns[topic].choose(producer_id, partition_count, open_count)


def needs_partition(topic: str, count: int) -> InvalidRequest:
    """Return the error for an expected offset of a record that could go to any partition."""
    problem = (
        f"{topic} has {count} partitions, each with offsets of its own: name one, or give a key"
    )
    return InvalidRequest("expected_offset", problem)

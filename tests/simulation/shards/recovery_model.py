"""What a schedule of recoveries may expect: the acknowledged records that no fault has destroyed.

The model reads no state of a shard.  It knows only what clients were told, and what faults did.
"""

from collections import Counter, defaultdict
from typing import NamedTuple

# The topic that the consumer group and the queue read.  Its partition N is on shard N.
# A further partition may move.  The model takes it for a shard of its own (recovery_moves.py).
TOPIC = "t"
READERS = ("group", "queue")


class Written(NamedTuple):
    topic: str
    partition: int
    # None in a Kafka transaction.
    offset: int | None
    value: bytes


class Model:
    def __init__(self, shard_count):
        # By shard: the records that it must have, each with the time of its acknowledgement.
        self.kept = [{} for _ in range(shard_count)]
        # By shard: how often it has lost data.  A write that overlaps a loss proves nothing.
        self.loss_counts = [0] * shard_count
        # By shard: readers may skip the offsets of TOPIC below this one, because of a known gap.
        self.reused_below = [0] * shard_count
        # By shard: one past the highest offset of TOPIC that a client has seen.
        self.seen_ends = [0] * shard_count
        # The values of topics that somebody has asked to delete.
        self.deleted = set()
        # The values of transactions that nobody has asked to commit.
        self.uncommitted = set()
        # By value: the schema that was registered for it.
        self.schemas = {}
        # By reader: the values that it has got.
        self.delivered = defaultdict(set)
        # By shard: the acknowledgements since its last loss.
        self.acknowledged_counts = [0] * shard_count
        # The shards whose acknowledgements prove nothing for now.
        self.doubted = set()
        self.violations = []

    def require(self, holds, invariant):
        if not holds:
            self.violations.append(f"violated: {invariant}")

    def acknowledged(self, shard, record, loss_count, now_s):
        """Note a write that began when the shard had `loss_count` losses."""
        if loss_count == self.loss_counts[shard] and shard not in self.doubted:
            self.kept[shard][record] = now_s
            self.acknowledged_counts[shard] += 1

    def read(self, reader, record):
        self.delivered[reader].add(record.value)
        end = max(self.seen_ends[record.partition], record.offset + 1)
        self.seen_ends[record.partition] = end
        self.require(record.value not in self.uncommitted, "no aborted record is read")

    def lose(self, shard, kept):
        """Note that a shard now has the records `kept`."""
        self.kept[shard] = dict(kept)
        self.loss_counts[shard] += 1
        self.acknowledged_counts[shard] = 0

    def excuse_skips(self, shard):
        """Note a loss in one of the gaps of fencing: readers may be ahead of the shard."""
        self.reused_below[shard] = self.seen_ends[shard]

    def records(self):
        return [each for kept in self.kept for each in kept if each.value not in self.deleted]

    def check_stored(self, stored):
        """Compare the records of all topics, each as `Written`."""
        counts = Counter(each.value for each in stored)
        offsets = {each._replace(offset=None): each.offset for each in stored}
        for record in self.records():
            offset = offsets.get(record._replace(offset=None))
            is_there = offset is not None and record.offset in (None, offset)
            self.require(is_there, f"an acknowledged record stays at its offset: {record}")
        for value, count in counts.items():
            self.require(count == 1, f"a record is stored once: {value}")
            self.require(value not in self.uncommitted, f"no aborted record is read: {value}")

    def check_delivered(self, stored):
        expected = {each.value for each in self.records() if each.topic == TOPIC}
        for record in stored:
            if record.value in expected and record.offset >= self.reused_below[record.partition]:
                for reader in READERS:
                    is_read = record.value in self.delivered[reader]
                    self.require(is_read, f"the {reader} skips no record: {record}")

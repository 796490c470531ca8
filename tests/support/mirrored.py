"""The records of an imagined source, and the batches and requests that mirror them."""

from collections.abc import Iterable, Sequence
from random import Random
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.records.kafka import KafkaRecord
from distlog.records.kafka.encoding import encode_fields
from distlog.records.kafka.sparse import SparseBatches
from distlog.state.configs import MIRROR_SOURCE, MIRROR_SYNCED, NO_CONFIGS
from distlog.state.settings import TopicSettings

SOURCE = "cluster/topic"
MIRROR_CONFIGS = {MIRROR_SOURCE: SOURCE, MIRROR_SYNCED: "5"}
MIRROR = TopicSettings(configs=NO_CONFIGS.changed(MIRROR_CONFIGS.items()))
# Long before the clock of any test.
OLD_MS = 1_000_000_000_000


def record_at(offset: int, time_ms: int = OLD_MS) -> KafkaRecord:
    return KafkaRecord(offset, b"value %d" % offset, b"key %d" % offset, (), time_ms)


def source_records(random: Random, count: int, first_offset: int = 0) -> list[KafkaRecord]:
    """Return records with narrow and wide gaps, nulls, headers, and times out of order."""
    records = []
    offset = first_offset
    for number in range(count):
        record = record_at(offset, OLD_MS + 100 * number + random.randrange(1000))
        changes = random.choice([{}, {"key": None}, {"value": None}, {"headers": (("h", b"1"),)}])
        records.append(record._replace(**changes))
        offset += random.choices([1, 2, 1000, 3 << 30], [80, 10, 8, 2])[0]
    return records


def batches_of(
    records: Iterable[KafkaRecord],
    offset: int = 0,
    *,
    batch_size: int = 1 << 20,
    codec: int = 0,
    append_time: int | None = None,
) -> list[bytes]:
    """Return batches that cover the offsets from `offset` to the last record."""
    sparse = SparseBatches(offset, batch_size)
    batches = list(sparse.switch_to(append_time))
    for each in records:
        fields = encode_fields(each.value, each.key, each.headers)
        batches += sparse.add([each.offset], [each.timestamp_ms], [fields], codec)
    return [*batches, *sparse.flush()]


def request_of(batches: Sequence[bytes], **fields: Any) -> log_pb2.AppendMirroredRequest:
    defaults = {"topic": "copy", "source": SOURCE}
    return log_pb2.AppendMirroredRequest(batches=batches, **defaults | fields)

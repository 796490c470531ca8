"""Every batch that a client can write reads back, and no changed byte goes unnoticed."""

from collections.abc import Callable

import pytest
from aiokafka.codec import gzip_encode, lz4_encode, snappy_encode, zstd_encode
from hypothesis import given
from hypothesis import strategies as st

from distlog.records.block import Block
from distlog.records.kafka import BatchRefused, check_batch, records_of
from distlog.records.kafka.columns import COLUMNS_COUNT_MIN
from tests.support.batch_readers import stored
from tests.support.bounded_memory import bounded_memory
from tests.support.record_batches import ENCODERS, InputRecord, batch, encoded

SIZE_MAX = 1 << 20
DATA = st.binary(max_size=8) | st.sampled_from([b"x" * 63, b"x" * 64, bytes(8192), bytes(1 << 20)])
GIVEN = st.builds(
    InputRecord,
    timestamp_ms=st.integers(0, 1 << 50),
    key=st.none() | DATA,
    value=st.none() | DATA,
    headers=st.lists(st.tuples(st.text(max_size=3), st.none() | DATA), max_size=3),
)


@given(
    st.lists(GIVEN, min_size=1, max_size=40), st.sampled_from(sorted(ENCODERS)), st.integers(0, 4)
)
def test_client_batches_round_trip(records: list[InputRecord], client: str, codec: int) -> None:
    checked = check_batch(encoded(ENCODERS[client], records, codec), size_max=1 << 30)
    found = [tuple(each)[1:] for each in records_of(stored(Block.from_kafka(checked.data)))]
    assert found == [
        (each.value, each.key, tuple(each.headers), each.timestamp_ms) for each in records
    ]


@pytest.mark.parametrize("codec", [0, 4])
@pytest.mark.parametrize("count", [2, COLUMNS_COUNT_MIN])
def test_changed_byte_is_refused_or_harmless(codec: int, count: int) -> None:
    given = [InputRecord(1_000 + at, b"k", b"%d" % at) for at in range(count)]
    data = encoded(ENCODERS["aiokafka"], given, codec)
    right = list(records_of(stored(Block.from_kafka(data))))
    meaningless = []
    for position in range(len(data)):
        changed = bytearray(data)
        changed[position] ^= 0x11
        try:
            checked = check_batch(bytes(changed), size_max=SIZE_MAX)
        except BatchRefused:
            continue
        meaningless.append(position)
        assert list(records_of(stored(Block.from_kafka(checked.data)))) == right
    # The base offset and the leader epoch, which the node overwrites.
    assert meaningless == [*range(8), *range(12, 16)]


# With each codec, this compresses to a few megabytes at most.
ZEROS = bytes(64 << 20)
PACKED: dict[str, tuple[int, Callable[[], bytes]]] = {
    "gzip": (1, lambda: gzip_encode(ZEROS, 1)),
    "snappy": (2, lambda: snappy_encode(ZEROS, xerial_compatible=False)),
    "snappy in blocks": (2, lambda: snappy_encode(ZEROS)),
    "lz4": (3, lambda: lz4_encode(ZEROS)),
    "zstd": (4, lambda: zstd_encode(ZEROS)),
}


@pytest.mark.parametrize("name", PACKED)
def test_decompression_bomb_is_refused_cheaply(name: str) -> None:
    codec, pack = PACKED[name]
    data = batch(pack(), attributes=codec)
    with bounded_memory(32 << 20), pytest.raises(BatchRefused) as refused:
        check_batch(data, size_max=len(data), unpacked_size_max=1 << 20)
    assert refused.value.kafka_error == 10

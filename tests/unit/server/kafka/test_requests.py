"""distlog parses the requests that kio writes, and trusts none of their sizes."""

import struct
from datetime import timedelta
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.server.kafka.steps.fetch_encoding import row_type
from distlog.server.kafka.table import APIS
from distlog.server.kafka.wire.codec import MalformedRequest
from tests.support.bounded_memory import bounded_memory
from tests.support.kafka_messages import read_request
from tests.support.kafka_protocol import Key, fetch_values, produce_values, request

ELEMENT_COUNT_MAX = 50
PRODUCED = st.dictionaries(
    st.text(max_size=20),
    st.dictionaries(st.integers(-1, 1 << 30), st.none() | st.binary(max_size=200), max_size=3),
    max_size=3,
)


def read(frame: bytes, *, is_kept: bool = False) -> Any:
    return read_request(frame, ELEMENT_COUNT_MAX, is_kept=is_kept)


@given(
    version=st.integers(3, 12),
    topics=PRODUCED,
    acks=st.sampled_from((-1, 0, 1, 5)),
    timeout_s=st.integers(0, 100),
    transactional_id=st.none() | st.text(max_size=200),
    is_kept=st.booleans(),
)
def test_produce(
    version: int,
    topics: dict[str, dict[int, bytes | None]],
    acks: int,
    timeout_s: int,
    transactional_id: str | None,
    is_kept: bool,
) -> None:
    values = produce_values(topics, timeout_s=timeout_s, acks=acks)
    values["transactional_id"] = transactional_id
    found = read(request(Key.PRODUCE, version, values)[4:], is_kept=is_kept)
    expected = [
        (name, [(index, batch or b"") for index, batch in partitions.items()])
        for name, partitions in topics.items()
    ]
    assert (found.transactional_id, found.acks, found.timeout_s) == (
        transactional_id,
        acks,
        timeout_s,
    )
    assert [
        (name, [(batch.partition, batch.records) for batch in batches])
        for name, _, batches in found.topics
    ] == expected


@pytest.mark.parametrize("version", range(4, 13))
def test_fetch(version: int) -> None:
    values = fetch_values({"a": {0: 5, 3: 1 << 40}, "b": {}}, max_wait_s=0.5, session_id=9)
    found = read(request(Key.FETCH, version, values)[4:])
    fields = ["partition", "fetch_offset", "partition_max_bytes"]
    partitions = [
        np.frombuffer(topic.partitions, row_type(version))[fields].tolist()
        for topic in found.topics
    ]
    assert [topic.topic for topic in found.topics] == ["a", "b"]
    assert partitions == [[(0, 5, 1 << 20), (3, 1 << 40, 1 << 20)], []]
    assert (found.max_wait_ms, found.min_bytes, found.max_bytes) == (500, 1, (1 << 31) - 1)
    assert found.session_id == (9 if version >= 7 else 0)


def test_fetch_skips_tagged_fields_of_partitions() -> None:
    frame = request(Key.FETCH, 12, fetch_values({"a": {0: 5, 1: 6}}, partition_max_bytes=0x7777))[
        4:
    ]
    tagged = frame.replace(b"\x77\x77\0", b"\x77\x77\1\7\3abc", 1)
    assert tagged != frame
    assert read(tagged) == read(frame)
    for end in range(len(tagged)):
        with pytest.raises(MalformedRequest):
            read(tagged[:end])


@pytest.mark.parametrize("version", [3, 12])
def test_truncated_request_is_refused(version: int) -> None:
    frame = request(Key.PRODUCE, version, produce_values({"t": {0: b"records", 1: None}}))[4:]
    read(frame)
    for end in range(len(frame)):
        with pytest.raises(MalformedRequest):
            read(frame[:end])


@pytest.mark.parametrize(("topic_count", "partition_count"), [(1, 50), (51, 0)])
def test_element_count_is_limited(topic_count: int, partition_count: int) -> None:
    topics = {f"t{each}": dict.fromkeys(range(partition_count)) for each in range(topic_count)}
    with pytest.raises(MalformedRequest, match="more topics and partitions"):
        read(request(Key.PRODUCE, 9, produce_values(topics))[4:])


@pytest.mark.parametrize(
    "key", [key for key, api in APIS.items() if api.first < api.schema.flexible_from]
)
def test_huge_array_length_allocates_nothing(key: int) -> None:
    api = APIS[key]
    for version in range(api.first, min(api.last + 1, api.schema.flexible_from)):
        for zeros in range(0, 40, 2):
            frame = struct.pack(">hhih", key, version, 1, -1) + bytes(zeros)
            frame += struct.pack(">i", (1 << 31) - 1) * 3
            with bounded_memory(64 << 20):
                try:
                    read(frame)
                except MalformedRequest:
                    continue


def test_times_are_converted_to_seconds() -> None:
    values = produce_values({}, timeout_s=1.5)
    assert values["timeout"] == timedelta(seconds=1.5)
    assert read(request(Key.PRODUCE, 9, values)[4:]).timeout_s == 1.5

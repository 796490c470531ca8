"""The index of one partition equals a list of keys."""

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.api.log.v1 import log_pb2
from distlog.cluster.keys import runs
from distlog.cluster.keys.conditions import appended_blocks
from distlog.cluster.keys.runs import KeyIndex, runs_of
from distlog.errors import CorruptBatch
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.state.commands import KINDS, Append, Atomic, RedriveDeadLetters, WriteDeadLetter
from distlog.storage.stored_batch import StoredBatch
from tests.support.kafka_batches import kafka_batch

KEYS = (b"", b"a", b"b", b"c" * 300)


def stored(block, offset):
    return StoredBatch(offset, block.record_count, block.attributes, 0, 0, 0, 0, block.frames)


def block_of(keys, is_kafka):
    if is_kafka:
        return Block.from_kafka(kafka_batch([b"v"] * len(keys), keys=keys))
    records = [log_pb2.Record(key=key, value=b"v").SerializeToString() for key in keys]
    return Block.from_records(records, ATTRIBUTE_STRUCTURED)


STEPS = st.lists(
    st.tuples(
        st.lists(st.sampled_from((*KEYS, None)), min_size=1, max_size=9),
        st.booleans(),
        st.sampled_from((0, 0, 0, 5, (1 << 32) - 3, 1 << 40)),
    ),
    min_size=1,
    max_size=20,
)


@given(STEPS, st.integers(0, 60))
def test_candidates_equal_a_list(steps, start):
    index = KeyIndex()
    model = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(runs, "RUN_COUNT_MIN", 4)
        patch.setattr(runs, "RUN_COUNT_MAX", 24)
        for keys, is_kafka, gap in steps:
            first = index.end + gap
            index.add(
                runs_of([stored(block_of(keys, is_kafka), first)], index.end), first + len(keys)
            )
            model += [(offset, key) for offset, key in enumerate(keys, first) if key is not None]
    assert index.size == 8 * len(model)
    index.trim(start)
    for key in KEYS:
        expected = [offset for offset, each in model if each == key and offset >= start]
        assert list(index.candidates(key, start)) == expected
        assert list(index.candidates(key, start, is_backward=True)) == expected[::-1]
        for count, end in enumerate(expected):
            assert list(index.candidates(key, start, end)) == expected[:count]
            assert list(index.candidates(key, start, end + 1)) == expected[: count + 1]
    index.trim(index.end)
    assert index.size == 0


def test_trim_frees_a_part_of_a_run():
    index = KeyIndex()
    index.add(runs_of([stored(block_of([b"a", b"b"] * 50, False), 0)], 0), 100)
    index.trim(31)
    assert index.size == 8 * 69
    assert list(index.candidates(b"a", 0)) == [*range(32, 100, 2)]


def test_rows_begin_within_a_batch():
    (run,) = runs_of([stored(block_of([b"a"] * 5, False), 10)], 13)
    assert (run.first, run.end, len(run.rows)) == (13, 15, 2)


def test_malformed_batch_is_never_skipped():
    batch = dataclasses.replace(stored(block_of([b"a", b"b"], False), 0), record_count=3)
    with pytest.raises(CorruptBatch):
        runs_of([batch], 0)


def test_conditions_know_every_command_with_records():
    """A condition misses a write in flight unless `appended_blocks` knows its command."""
    block = block_of([b"a"], False)
    append = Append(7, block)
    appending = [
        append,
        Atomic((append,)),
        WriteDeadLetter("q", 1, 1, 0, 7, block),
        RedriveDeadLetters("q", 1, 0, 1, 7, block),
    ]
    for command in appending:
        assert list(appended_blocks(command)) == [(7, block)]
    # These write to a hidden log, a parked partition and a mirror, which take no conditional write.
    harmless = {"AppendCleaned", "CopyBatches", "AppendMirrored"}
    with_records = {
        kind.type.__name__
        for kind in KINDS
        if any(
            word in str(hint)
            for hint in kind.type.__annotations__.values()
            for word in ("Block", "Append", "Batch")
        )
    }
    assert with_records == harmless | {type(each).__name__ for each in appending}

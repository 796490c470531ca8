"""Runs of batches in a response of ConsumeBatch.  A run must read like its batches one by one."""

from contextlib import suppress
from itertools import accumulate, pairwise
from random import Random

from distlog.api.log.v1 import log_pb2
from distlog.client.batches import Run, batch_of
from distlog.errors import AnswerInvalid, Unreachable
from distlog.records.block import crc32c
from distlog.server.grpc.log.rendering import serialized_run
from tests.fuzz.parsers.parser import Parser
from tests.support.runs import alike_blocks, small_blocks, stored_batches


def run_parsers() -> list[Parser[bytes]]:
    runs = [serialized_run(stored_batches(small_blocks(Random(seed), 5))) for seed in range(8)]
    # NumPy reads these runs at once, and none of their batches alone.
    formats = ["plain"], ["keyed"], ["nulls", "packed", "packed", "-r-r-"]
    long = [serialized_run(stored_batches(alike_blocks(Random(1), kinds, 8))) for kinds in formats]
    refusals = AnswerInvalid, Unreachable
    return [
        Parser("run of batches", runs, read_run, refusals, run_field),
        Parser("long run of batches", long, read_run, refusals, run_field, 3),
    ]


def read_run(data: bytes) -> object:
    run = batch_of(data, "n1", 0, None)
    if not isinstance(run, Run):
        return run
    expected = []
    sound_end = 0
    with suppress(AnswerInvalid):
        for batch in run.split():
            expected += batch.records()
            sound_end = batch.next_offset
    found = []
    offset = 0
    with suppress(AnswerInvalid):
        while offset < run.wanted.stop:
            records, offset = run.decode_from(offset)
            found += records
    assert (found, offset) == (expected, sound_end)
    summary = run.count_records(), run.is_gap
    if sound_end == run.wanted.stop:
        assert summary == (len(found), not found)
    else:
        assert not run.is_gap, "a consumer would skip the malformed batch"
    return found


def run_field(data: bytes, source: Random) -> bytes:
    """Change a number of the run or a byte of its frames, and repair the sum and the checksums."""
    response = log_pb2.ConsumeBatchResponse.FromString(data)
    run = response.run
    column = source.choice((run.record_counts, run.sizes, run.attributes, run.timestamps_ms))
    place = source.randrange(len(column))
    frames = bytearray(response.frames)
    match source.randrange(5):
        case 0:
            del column[place]
        case 1:
            column[place] = source.choice((0, 1, 2, 3, column[place] + 1, 1 << 31))
        case 2:
            column.reverse()
        case _:
            frames[source.randrange(len(frames))] = source.choice((0, 1, 2, 32, 127, 128, 255))
    response.frames = bytes(frames)
    response.record_count = sum(run.record_counts)
    places = pairwise(accumulate(run.sizes, initial=0))
    run.data_crc32cs[:] = [crc32c(frames[start:end]) for start, end in places]
    return response.SerializeToString()

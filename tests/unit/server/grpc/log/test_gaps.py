"""Each gRPC call skips gaps or names them.  A reader of batches must say that it can."""

import io
from itertools import accumulate

import grpc.aio
import pytest

from distlog import Client
from distlog.api.log.v1 import log_pb2
from distlog.cli.records import consume
from distlog.errors import OffsetInGap
from tests.support.commands import parsed
from tests.support.gaps import numbered_block
from tests.support.grpc_server import Serving, serve
from tests.support.running import run_by

# The stored blocks, with a text for each batch.  Each character is one offset: "r" is a record, "-"
# a compacted record, and "x" a control batch.
LAYOUT = (["rr"], ["r", "xx", "rr"], ["--r-r"], ["xxx"], ["---"], ["--r"], ["r", "xx"], ["x"])
KINDS = "".join(map("".join, LAYOUT))
OFFSETS = [offset for offset, kind in enumerate(KINDS) if kind == "r"]


async def fill(server: Serving) -> str:
    """Write LAYOUT, and return the server's address."""
    for layout in LAYOUT:
        firsts = accumulate(map(len, layout), initial=server.node.high_watermark())
        await server.node.append_blocks(
            numbered_block(first, [text]) for first, text in zip(firsts, layout, strict=False)
        )
    return f"127.0.0.1:{server.port}"


@run_by(serve)
async def test_read_in_gap_names_next_offset(server: Serving) -> None:
    async with Client(await fill(server)) as client:
        for offset in (*range(len(KINDS)), *reversed(range(len(KINDS)))):
            if offset in OFFSETS:
                assert (await client.read(offset)).value == b"%d" % offset
                continue
            with pytest.raises(OffsetInGap) as raised:
                await client.read(offset)
            following = min(each for each in (*OFFSETS, len(KINDS)) if each > offset)
            assert raised.value.next_offset == following


@run_by(serve)
async def test_stream_skips_gaps(server: Serving) -> None:
    await fill(server)
    last = await server.node.append(b"last")
    for start in range(last):
        stream = server.log.ConsumeStream(log_pb2.ConsumeRequest(offset=start))
        wanted = [each for each in (*OFFSETS, last) if each >= start]
        assert [(await stream.read()).offset for _ in wanted] == wanted
        stream.cancel()


@run_by(serve)
async def test_command_counts_records_not_offsets(server: Serving) -> None:
    address = await fill(server)
    for arguments, offsets in {
        "": OFFSETS,
        "--last 1": OFFSETS[-1:],
        "--last 4": OFFSETS[-4:],
        "--last 99": OFFSETS,
        "--from 3 -n 3": [5, 6, 9],
        "--from 22": [],
    }.items():
        output = io.BytesIO()
        await consume.consume(
            parsed(consume, None, *arguments.split(), "--server", address), output
        )
        assert output.getvalue() == b"".join(b"%d\n" % each for each in offsets)


@run_by(serve)
async def test_batches_end_at_a_gap_unless_the_reader_knows_gaps(server: Serving) -> None:
    await fill(server)
    for start, end in ((0, 3), (5, 7), (21, 22)):
        stream = server.log.ConsumeBatch(log_pb2.ConsumeBatchRequest(offset=start))
        offset = start
        while offset < end:
            response = await stream.read()
            offset = response.base_offset + response.record_count
        assert offset == end
        with pytest.raises(grpc.aio.AioRpcError, match="it cannot skip the gaps"):
            await stream.read()

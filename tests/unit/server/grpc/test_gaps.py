"""Each gRPC call skips gaps or names them.  Clients before 0.3.0 stop at the first gap."""

from __future__ import annotations

import asyncio
import io
import sys
from itertools import accumulate

import pytest

from distlog import Client
from distlog.api.log.v1 import log_pb2
from distlog.cli.records import consume
from distlog.errors import OffsetInGap
from tests.support.commands import environment, parsed
from tests.support.gaps import numbered_block
from tests.support.grpc_server import Serving, serve
from tests.support.released import RELEASES, variables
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


RELEASED_READER = """
import asyncio, sys
from distlog.client import Client
from distlog.errors import InvalidRequest

async def main():
    async with Client([sys.argv[1]]) as client:
        for start in 0, 5, 21:
            try:
                async with client.consume(start=start) as records:
                    async for record in records:
                        print(record.offset, record.value.decode(), sep="=", end=" ")
            except InvalidRequest as error:
                print(str(error).partition(" or later")[0])

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("version", [name for name in RELEASES if RELEASES[name].is_early])
def test_released_client_is_told_to_upgrade(version: str) -> None:
    source = RELEASES[version].source

    async def body(server: Serving) -> None:
        reader = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", RELEASED_READER, await fill(server)),
            env=environment(**variables(source)),
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await reader.communicate()
        advice = "client: upgrade it to distlog 0.3"
        read = ("0=0 1=1 2=2", "5=5 6=6", "21=21")
        assert output.decode().splitlines() == [f"{each} {advice}" for each in read]

    serve(body)

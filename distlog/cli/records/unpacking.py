"""Unpacks an input that is compressed with gzip, and refuses other binary files.

Nobody can take wrong records out of a topic again, and gzip has its checksum at the end.  So a
regular file is unpacked twice, the first time only to check it.
"""

from __future__ import annotations

import asyncio
import os
import stat
import zlib
from collections.abc import AsyncGenerator

from distlog.cli.records.file_kinds import BEGINNING_SIZE, GZIP, binary_problem
from distlog.cli.records.input_errors import InvalidInput

# The most bytes that one step reads or unpacks.
STEP_SIZE = 256 << 10
# Makes zlib read the header and the checksum of gzip.
GZIP_BITS = 16 + zlib.MAX_WBITS
# The bytes of an input, with None where a pause begins.
Chunks = AsyncGenerator[bytes | None, None]


async def unpacked(file: int, chunks: Chunks) -> Chunks:
    """Yield the text in the chunks of an open file.

    Raises InvalidInput for a binary file, and for damaged gzip.
    """
    is_regular = stat.S_ISREG(os.fstat(file).st_mode)
    position = os.lseek(file, 0, os.SEEK_CUR) if is_regular else 0
    beginning = await _beginning_of(chunks)
    is_gzip = beginning.startswith(GZIP)
    if is_gzip:
        chunks = gunzipped(_joined(beginning, chunks))
        beginning = await _beginning_of(chunks)
    if problem := binary_problem(beginning):
        if is_gzip:
            raise InvalidInput("the input", f"is gzip, and its content is {problem}")
        raise InvalidInput("the input", f"is {problem}; --exact cuts it into lines all the same")
    if is_gzip and is_regular:
        async for _ in gunzipped(_read_again(file, position)):
            pass
    async for chunk in _joined(beginning, chunks):
        yield chunk


async def _beginning_of(chunks: Chunks) -> bytes:
    """Take the bytes that show the kind of the input, but never hold a whole line back."""
    beginning = b""
    async for chunk in chunks:
        beginning += chunk or b""
        if len(beginning) >= BEGINNING_SIZE or b"\n" in beginning or binary_problem(beginning):
            break
    return beginning


async def _joined(beginning: bytes, rest: Chunks) -> Chunks:
    yield beginning
    async for chunk in rest:
        yield chunk


async def _read_again(file: int, position: int) -> Chunks:
    """Yield the bytes of a regular file from `position` on, without moving its own position."""
    while chunk := os.pread(file, STEP_SIZE, position):
        position += len(chunk)
        yield chunk


async def gunzipped(chunks: Chunks) -> Chunks:
    """Yield the content of all members of a gzip stream, in steps.  Raises InvalidInput."""
    member = zlib.decompressobj(GZIP_BITS)
    async for data in chunks:
        if data is None:
            yield None
            continue
        # After a full step, zlib may have more output although it has taken all input.
        has_more = False
        while data or has_more:
            if member.eof:
                # As for gunzip, zeros may pad a file.
                data = data.lstrip(b"\0")
                if not data:
                    break
                member = zlib.decompressobj(GZIP_BITS)
            try:
                content = member.decompress(data, STEP_SIZE)
            except zlib.error as error:
                cause = str(error).rpartition(": ")[2]
                problem = f"is damaged gzip ({cause}), so its lines may be wrong: get another copy"
                raise InvalidInput("the input", problem) from None
            data = member.unused_data if member.eof else member.unconsumed_tail
            has_more = len(content) == STEP_SIZE
            yield content
            # One chunk can expand a thousandfold.  Signals and acknowledgements must not wait.
            await asyncio.sleep(0)
    if not member.eof:
        raise InvalidInput("the input", "is gzip that is cut off: get a complete copy")

"""Unpacks an input that is compressed with gzip, and refuses other binary files.

Nobody can take wrong records out of a topic again, and gzip has its checksum at the end.  So an
input is unpacked twice, the first time only to check it.  A pipe is copied to a file for that.
"""

import asyncio
import os
import stat
import tempfile
import zlib
from collections.abc import AsyncGenerator, Callable
from contextlib import ExitStack

from distlog.cli.records.file_kinds import BEGINNING_SIZE, GZIP, binary_problem
from distlog.cli.records.input_errors import InvalidInput

# The most bytes that one step reads or unpacks.
STEP_SIZE = 256 << 10
# Makes zlib read the header and the checksum of gzip.
GZIP_BITS = 16 + zlib.MAX_WBITS
# The bytes of an input, with None where a pause begins.
Chunks = AsyncGenerator[bytes | None]
ZCAT = "pipe it through `zcat`, which passes lines on before their checksum is known"
COPYING = (
    "the input is gzip, so nothing is written until it has ended and its checksum is right. If the "
    f"stream does not end, {ZCAT}"
)


async def unpacked(file: int, chunks: Chunks, warn: Callable[[str], None]) -> Chunks:
    """Yield the text in the chunks of an open file.

    Raises InvalidInput, before any text, for a binary file and for damaged gzip.
    """
    is_regular = stat.S_ISREG(os.fstat(file).st_mode)
    position = os.lseek(file, 0, os.SEEK_CUR) if is_regular else 0
    beginning = await _beginning_of(chunks)
    chunks = _joined(beginning, chunks)
    with ExitStack() as stack:
        if beginning.startswith(GZIP):
            if not is_regular:
                warn(COPYING)
                file = _temporary_file(stack)
                chunks = _copied(chunks, file)
            await _check_gzip(chunks)
            chunks = gunzipped(_read_again(file, position))
        elif problem := binary_problem(beginning):
            problem += "; --exact cuts it into lines all the same"
            raise InvalidInput("the input", f"is {problem}")
        async for chunk in chunks:
            yield chunk


async def _check_gzip(chunks: Chunks) -> None:
    """Read a whole gzip stream.  Raises InvalidInput if it is damaged, or holds a binary file."""
    content = gunzipped(chunks)
    if problem := binary_problem(await _beginning_of(content)):
        raise InvalidInput("the input", f"is gzip, and its content is {problem}")
    async for _ in content:
        pass


def _temporary_file(stack: ExitStack) -> int:
    try:
        return stack.enter_context(tempfile.TemporaryFile()).fileno()
    except OSError as error:
        raise _not_copied(error) from None


async def _copied(chunks: Chunks, copy: int) -> Chunks:
    """Yield the chunks, after each has been appended to a file."""
    async for chunk in chunks:
        rest = chunk
        try:
            while rest:
                rest = rest[os.write(copy, rest) :]
        except OSError as error:
            raise _not_copied(error) from None
        yield chunk


def _not_copied(error: OSError) -> InvalidInput:
    problem = (
        f"is gzip, and cannot be copied to a temporary file for its check ({error.strerror}): set "
        f"TMPDIR to a directory with space, or {ZCAT}"
    )
    return InvalidInput("the input", problem)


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
                problem = f"is damaged gzip ({cause}): get another copy"
                raise InvalidInput("the input", problem) from None
            data = member.unused_data if member.eof else member.unconsumed_tail
            has_more = len(content) == STEP_SIZE
            yield content
            # One chunk can expand a thousandfold.  Signals and acknowledgements must not wait.
            await asyncio.sleep(0)
    if not member.eof:
        raise InvalidInput("the input", "is truncated gzip: get a complete copy")

"""Decompresses the records of a Kafka batch, and refuses formats that some clients cannot read.

Clients differ in what they accept.  Some read only the first of several frames, Java refuses LZ4
blocks that depend on each other, and librdkafka gives up above 100 MB.  So the compressed data must
be a single complete frame of the common kind.
"""

import struct
import zlib

import cramjam

from distlog.records.kafka.refusals import BatchMalformed, BatchTooLarge

# The default limit for the uncompressed records of a batch, in bytes.
UNPACKED_SIZE = 64 << 20
# By default, librdkafka fails at a larger batch.
UNPACKED_SIZE_MAX = 100_000_000

NONE, GZIP, SNAPPY, LZ4, ZSTD = range(5)
CODEC_NAMES = ("none", "gzip", "snappy", "lz4", "zstd")

U32_LITTLE = struct.Struct("<I")
U32_BIG = struct.Struct(">I")
# zlib's parameter for data with a gzip header, of any window size.
GZIP_WINDOW = 31
# The header of the framing that the Java library snappy-java writes: marker, version 1, compatible
# with version 1.
SNAPPY_JAVA_HEADER = b"\x82SNAPPY\0\0\0\0\1\0\0\0\1"
LZ4_MAGIC = b"\x04\x22\x4d\x18"
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"


def unpack(codec: int, data: bytes | memoryview, size_max: int) -> bytes:
    """Return the uncompressed records; `codec` is one of CODEC_NAMES.

    Raises BatchMalformed for broken data.  Raises BatchTooLarge before allocating more than
    `size_max` bytes.
    """
    try:
        if codec == GZIP:
            return _unpack_gzip(data, size_max)
        if codec == SNAPPY:
            return _unpack_snappy(data, size_max)
        if codec == LZ4:
            _check_lz4_frame(data)
            return bytes(cramjam.lz4.decompress(data, max_output_size=size_max))
        _check_zstd_frame(data)
        return bytes(cramjam.zstd.decompress(data, max_output_size=size_max))
    except cramjam.OutputLimitExceededError:
        raise _too_large(size_max) from None
    except (cramjam.DecompressionError, zlib.error, struct.error, IndexError) as error:
        raise _broken(codec, str(error)) from None


def _unpack_gzip(data: bytes | memoryview, size_max: int) -> bytes:
    unpacker = zlib.decompressobj(GZIP_WINDOW)
    records = unpacker.decompress(data, size_max + 1)
    if len(records) > size_max:
        raise _too_large(size_max)
    if not unpacker.eof:
        raise _broken(GZIP, "it ends too early")
    if unpacker.unused_data:
        raise _broken(GZIP, "more data follows")
    return records


def _unpack_snappy(data: bytes | memoryview, size_max: int) -> bytes:
    view = memoryview(data)
    position = len(SNAPPY_JAVA_HEADER)
    if view[:position] != SNAPPY_JAVA_HEADER:
        return bytes(cramjam.snappy.decompress_raw(view, max_output_size=size_max))
    blocks = []
    left = size_max
    while position < len(view):
        start = position + U32_BIG.size
        position = start + U32_BIG.unpack_from(view, position)[0]
        if position > len(view):
            raise _broken(SNAPPY, "a block runs over its end")
        blocks.append(
            bytes(cramjam.snappy.decompress_raw(view[start:position], max_output_size=left))
        )
        left -= len(blocks[-1])
    return b"".join(blocks)


def _check_lz4_frame(data: bytes | memoryview) -> None:
    """Raise BatchMalformed unless `data` is one frame with independent blocks and no dictionary."""
    flags = data[4]
    if data[:4] != LZ4_MAGIC or flags >> 6 != 1:
        raise _broken(LZ4, "it is no frame of version 1")
    if not flags & 0b10_0000 or flags & 0b11:
        raise _broken(
            LZ4, "its blocks depend on each other or on a dictionary, which Java cannot read"
        )
    # Skip the magic, the flags, the block size, the optional content size, and their checksum.
    position = 15 if flags & 0b1000 else 7
    block_checksum_size = 4 if flags & 0b1_0000 else 0
    while size := U32_LITTLE.unpack_from(data, position)[0] & 0x7FFF_FFFF:
        position += 4 + size + block_checksum_size
    _check_end(LZ4, position + (8 if flags & 0b100 else 4), data)


def _check_zstd_frame(data: bytes | memoryview) -> None:
    """Raise BatchMalformed unless `data` is one frame."""
    if data[:4] != ZSTD_MAGIC:
        raise _broken(ZSTD, "it is no frame")
    flags = data[4]
    is_single_segment = bool(flags >> 5 & 1)
    window_size = 0 if is_single_segment else 1
    dictionary_id_size = (0, 1, 2, 4)[flags & 3]
    content_size_size = (1 if is_single_segment else 0, 2, 4, 8)[flags >> 6]
    # The magic and the flags take five bytes.
    position = 5 + window_size + dictionary_id_size + content_size_size
    is_last = False
    while not is_last:
        header = data[position] | data[position + 1] << 8 | data[position + 2] << 16
        is_last = bool(header & 1)
        # A block of type 1 is one byte that is repeated.
        position += 3 + (1 if header >> 1 & 3 == 1 else header >> 3)
    _check_end(ZSTD, position + (4 if flags & 0b100 else 0), data)


def _check_end(codec: int, end: int, data: bytes | memoryview) -> None:
    if end != len(data):
        raise _broken(codec, "it ends too early" if end > len(data) else "more data follows")


def _too_large(size_max: int) -> BatchTooLarge:
    return BatchTooLarge(size_max + 1, size_max, " or more unpacked", otherwise="")


def _broken(codec: int, problem: str) -> BatchMalformed:
    return BatchMalformed(f"its {CODEC_NAMES[codec]} data cannot be unpacked ({problem})")

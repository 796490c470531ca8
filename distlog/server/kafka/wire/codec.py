"""Reads requests and writes responses by their declarations.

The first use of a message in a version turns its fields into *steps*: one function for each run of
numbers, and one for each other field.

Newer versions of each message are *flexible*.  Their sizes are varints, one larger than the value,
so that 0 means null, and every structure ends with tagged fields.

Anybody can write any size into a request, so the reader allocates no memory by a size, and limits
the number of array elements.  It accepts what Kafka's clients send in practice: it reads a null
array or null bytes as empty, and ignores bytes after the last field.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Any

from distlog.server.kafka.wire.schema import Encoded, Field, Message

# The formats of types with a fixed size.
FORMATS = {
    "bool": "?",
    "int8": "b",
    "int16": "h",
    "uint16": "H",
    "int32": "i",
    "int64": "q",
    "float64": "d",
    "uuid": "16s",
}
INT16 = struct.Struct(">h")
INT32 = struct.Struct(">i")
INT64 = struct.Struct(">q")
# The most bytes of a string in versions that are not flexible.
STRING_SIZE_MAX = (1 << 15) - 1
NULL_STRING = "a required string is null"


class MalformedRequest(Exception):
    """The bytes are not a valid request.  Close the connection, and log the reason."""


class TooManyElements(MalformedRequest):
    def __init__(self) -> None:
        super().__init__("a request for more topics and partitions than the limit")


def _runs(fields: Iterable[Field]) -> Iterator[tuple[struct.Struct | None, list[Field]]]:
    """Yield each run of fixed-size fields with its layout, and each other field with None."""
    for is_fixed, group in groupby(fields, lambda each: each.kind in FORMATS and not each.is_array):
        run = list(group)
        if is_fixed:
            yield struct.Struct(">" + "".join(FORMATS[str(each.kind)] for each in run)), run
        else:
            yield from ((None, [each]) for each in run)


def _fields_of(kind: type[Message], version: int) -> list[Field]:
    return [each for each in kind.FIELDS if each.first <= version <= each.last]


# --- Reading --------------------------------------------------------------------------------------

# step(data, position, values, budget) appends to `values`, and returns the next position.
# `budget[0]` is the number of array elements that the request may still have.
ReadStep = Callable[[bytes, int, list[Any], list[int]], int]
# Returns the size at a position, -1 for null, and the next position.
ReadSize = Callable[[bytes | memoryview, int], tuple[int, int]]


def decode[Body: Message](
    kind: type[Body], version: int, is_flexible: bool, data: bytes, element_count_max: int
) -> Body:
    """Return the request body in `data`.

    Args:
        element_count_max: The limit on the elements of all arrays together.

    Raises:
        MalformedRequest: The body is invalid, or has too many elements.
    """
    values: list[Body] = []
    try:
        end = _structure_reader(kind, version, is_flexible)(data, 0, values, [element_count_max])
    except (IndexError, struct.error, UnicodeDecodeError) as error:
        raise MalformedRequest(f"the request is malformed ({error})") from None
    # A slice beyond the end raises nothing.
    if end > len(data):
        raise MalformedRequest("the request ends before what it announces")
    return values[0]


@cache
def _structure_reader(kind: type[Message], version: int, is_flexible: bool) -> ReadStep:
    present = _fields_of(kind, version)
    absent = [each for each in kind.FIELDS if each not in present]
    defaults = [each.default for each in absent]
    # `read` collects the absent fields first.  `arrange` restores the declared order.
    order = [[*absent, *present].index(each) for each in kind.FIELDS]
    arrange = tuple if order == sorted(order) else itemgetter(*order)
    steps = [
        _numbers_reader(layout) if layout else _field_reader(run[0], version, is_flexible)
        for layout, run in _runs(present)
    ]

    def read(data: bytes, position: int, values: list[Any], budget: list[int]) -> int:
        fields = defaults.copy()
        for step in steps:
            position = step(data, position, fields, budget)
        values.append(kind(*arrange(fields)))
        if not is_flexible:
            return position
        return skip_tagged_fields(data, position) if data[position] else position + 1

    return read


def _field_reader(field: Field, version: int, is_flexible: bool) -> ReadStep:
    if field.is_packed:
        return _packed_reader(field, version, is_flexible)
    # The elements of an array are never null.
    is_nullable = field.is_nullable and not field.is_array
    if not isinstance(field.kind, str):
        step = _structure_reader(field.kind, version, is_flexible)
        step = _optional_reader(step) if is_nullable else step
    elif field.kind in FORMATS:
        step = _numbers_reader(struct.Struct(">" + FORMATS[field.kind]))
    elif field.kind == "string":
        step = _string_reader(read_compact if is_flexible else read_int16, is_nullable)
    else:
        step = _bytes_reader(read_compact if is_flexible else read_int32)
    if not field.is_array:
        return step
    return _array_reader(step, read_compact if is_flexible else read_int32, field.is_nullable)


def _numbers_reader(layout: struct.Struct) -> ReadStep:
    unpack = layout.unpack_from
    size = layout.size

    def read(data: bytes, position: int, values: list[Any], budget: list[int]) -> int:
        values += unpack(data, position)
        return position + size

    return read


def _string_reader(read_size: ReadSize, is_nullable: bool) -> ReadStep:
    def read(data: bytes, position: int, values: list[Any], budget: list[int]) -> int:
        size, start = read_size(data, position)
        if size >= 0:
            values.append(data[start : start + size].decode())
            return start + size
        if not is_nullable:
            raise IndexError(NULL_STRING)
        values.append(None)
        return start

    return read


def _bytes_reader(read_size: ReadSize) -> ReadStep:
    def read(data: bytes, position: int, values: list[Any], budget: list[int]) -> int:
        size, start = read_size(data, position)
        end = start + max(size, 0)
        values.append(data[start:end])
        return end

    return read


def _optional_reader(step: ReadStep) -> ReadStep:
    def read(data: bytes, position: int, values: list[Any], budget: list[int]) -> int:
        # A negative byte stands for a null structure.
        if data[position] < 128:
            return step(data, position + 1, values, budget)
        values.append(None)
        return position + 1

    return read


def _array_reader(step: ReadStep, read_count: ReadSize, is_nullable: bool) -> ReadStep:
    def read(data: bytes, position: int, values: list[Any], budget: list[int]) -> int:
        count, position = read_count(data, position)
        if count < 0:
            values.append(None if is_nullable else [])
            return position
        budget[0] -= count
        if budget[0] < 0:
            raise TooManyElements
        elements: list[Any] = []
        for _ in range(count):
            position = step(data, position, elements, budget)
        values.append(elements)
        return position

    return read


def _packed_reader(field: Field, version: int, is_flexible: bool) -> ReadStep:
    """Return the step that reads an array of all-number structures as raw bytes.

    The step drops the tagged fields of the structures, so that all rows have the same size.
    """
    assert not isinstance(field.kind, str), "the elements are structures"
    ((layout, _),) = _runs(_fields_of(field.kind, version))
    assert layout is not None, "the structures have only numbers"
    size = layout.size
    read_count = read_compact if is_flexible else read_int32
    # In flexible versions, each row ends with one byte for the count of its tagged fields.
    row_size = size + 1 if is_flexible else size

    def read(data: bytes, position: int, values: list[Any], budget: list[int]) -> int:
        count, position = read_count(data, position)
        count = max(count, 0)
        budget[0] -= count
        if budget[0] < 0:
            raise TooManyElements
        end = position + count * row_size
        # Usually no row has tagged fields, and one slice holds all rows.
        if not is_flexible or data[position + size : end : row_size] == bytes(count):
            values.append(data[position:end])
            return end
        rows = []
        for _ in range(count):
            rows.append(data[position : position + size] + b"\0")
            position = skip_tagged_fields(data, position + size)
        values.append(b"".join(rows))
        return position

    return read


def read_int16(data: bytes | memoryview, position: int) -> tuple[int, int]:
    return INT16.unpack_from(data, position)[0], position + 2


def read_int32(data: bytes | memoryview, position: int) -> tuple[int, int]:
    return INT32.unpack_from(data, position)[0], position + 4


def read_compact(data: bytes | memoryview, position: int) -> tuple[int, int]:
    """Return the varint at `position` minus 1, and the next position.  Raises IndexError."""
    first = data[position]
    if first < 128:
        return first - 1, position + 1
    second = data[position + 1]
    if second < 128:
        return first + (second << 7) - 129, position + 2
    value = 0
    # A number of 32 bits has at most five bytes.
    for number in range(5):
        byte = data[position + number]
        value |= (byte & 127) << 7 * number
        if byte < 128:
            return value - 1, position + number + 1
    raise IndexError("a varint has more than five bytes")


def skip_tagged_fields(data: bytes | memoryview, position: int) -> int:
    """Return the end of the tagged fields at `position`.  Raises IndexError."""
    count, position = read_compact(data, position)
    for _ in range(count + 1):
        _tag, position = read_compact(data, position)
        size, position = read_compact(data, position)
        position += size + 1
    return position


# --- Writing --------------------------------------------------------------------------------------

# Returns the bytes of a value, or of some fields of a structure.
Write = Callable[[Any], bytes]
# Returns the value to write, from a structure or an array element.
Getter = Callable[[Any], Any]
_BYTES = [bytes((value,)) for value in range(128)]


def encode(message: Message, version: int, is_flexible: bool) -> bytes:
    """Return the bytes of a response body, without the fields that the version lacks."""
    return b"".join([step(message) for step in _write_steps(type(message), version, is_flexible)])


def encode_array(rows: Sequence[bytes], is_flexible: bool) -> Encoded[Any]:
    """Return an array of rows, each of which is a structure that `encode` has encoded."""
    return Encoded(b"".join([size_writer(is_flexible)(len(rows)), *rows]))


@cache
def structure_arrays(kind: type[Message]) -> Sequence[str]:
    """Return the names of the fields that `encode_array` can encode."""
    return [each.name for each in kind.FIELDS if each.is_array and not isinstance(each.kind, str)]


@cache
def _write_steps(kind: type[Message], version: int, is_flexible: bool) -> Sequence[Write]:
    fields = _fields_of(kind, version)
    tagged = [each for each in fields if each.tag is not None]
    runs = list(_runs(each for each in fields if each.tag is None))
    end: list[Write] = [_tags_writer(tagged, version)] if is_flexible else []
    last_layout = runs[-1][0] if runs else None
    if is_flexible and not tagged and last_layout:
        # A padding byte says that there are no tagged fields, and saves a step.
        runs[-1] = (struct.Struct(last_layout.format + "x"), runs[-1][1])
        end = []
    steps = []
    for layout, run in runs:
        if layout:
            steps.append(_numbers_writer(layout, run))
        else:
            steps.append(_field_writer(run[0], attrgetter(run[0].name), version, is_flexible))
    return steps + end


def _numbers_writer(layout: struct.Struct, fields: Sequence[Field]) -> Write:
    pack = layout.pack
    get = attrgetter(*(each.name for each in fields))
    if len(fields) == 1:
        return lambda message: pack(get(message))
    return lambda message: pack(*get(message))


def _field_writer(field: Field, get: Getter, version: int, is_flexible: bool) -> Write:
    write_size = size_writer(is_flexible)
    if isinstance(field.kind, str):
        write = _primitive_writer(field.kind, is_flexible)
        if not field.is_array:
            return lambda message: write(get(message))
        steps: Sequence[Write] = [write]
    else:
        steps = _write_steps(field.kind, version, is_flexible)

    def write_array(message: Message) -> bytes:
        elements = get(message)
        if type(elements) is Encoded:
            return elements.data
        if not elements:
            return write_size(-1 if elements is None else 0)
        if len(steps) == 1:
            return write_size(len(elements)) + b"".join(map(steps[0], elements))
        parts = [write_size(len(elements))]
        for element in elements:
            for step in steps:
                parts.append(step(element))
        return b"".join(parts)

    def write_structure(message: Message) -> bytes:
        value = get(message)
        if value is None:
            return b"\xff"
        return (b"\1" if field.is_nullable else b"") + encode(value, version, is_flexible)

    return write_array if field.is_array else write_structure


def _primitive_writer(kind: str, is_flexible: bool) -> Write:
    if kind in FORMATS:
        return struct.Struct(">" + FORMATS[kind]).pack
    if kind == "string":
        return string_writer(is_flexible)
    write_size = size_writer(is_flexible)
    return lambda data: write_size(-1) if data is None else write_size(len(data)) + data


def _tags_writer(fields: Sequence[Field], version: int) -> Write:
    if not fields:
        return lambda message: b"\0"
    writers = [
        (each.tag or 0, each, _field_writer(each, attrgetter(each.name), version, True))
        for each in sorted(fields, key=attrgetter("tag"))
    ]

    def write(message: Message) -> bytes:
        parts = []
        for tag, field, write_field in writers:
            if getattr(message, field.name) != field.default:
                data = write_field(message)
                parts.append(_compact(tag - 1) + _compact(len(data) - 1) + data)
        return _compact(len(parts) - 1) + b"".join(parts)

    return write


def size_writer(is_flexible: bool) -> Callable[[int], bytes]:
    """Return the function that encodes the size of an array or of bytes; -1 stands for null."""
    return _compact if is_flexible else INT32.pack


def string_writer(is_flexible: bool) -> Callable[[str | None], bytes]:
    return _compact_string if is_flexible else _classic_string


def _compact(size: int) -> bytes:
    """Return `size` plus 1 as a varint."""
    if size < 127:
        return _BYTES[size + 1]
    value = size + 1
    encoded = bytearray()
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def _compact_string(text: str | None) -> bytes:
    if text is None:
        return b"\0"
    data = text.encode()
    return _compact(len(data)) + data


def _classic_string(text: str | None) -> bytes:
    if text is None:
        return b"\xff\xff"
    data = text.encode()
    if len(data) > STRING_SIZE_MAX:
        # An error message may quote a string of the request that has the maximum size already.
        data = data[:STRING_SIZE_MAX].decode(errors="ignore").encode()
    return INT16.pack(len(data)) + data

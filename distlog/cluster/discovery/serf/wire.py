"""Encodes requests and decodes answers of the agent's RPC (IPC version 1, the same since Serf 0.8).

    request   {"Command": text, "Seq": number} and, for most commands, a body, which is another map
    answer    {"Seq": number, "Error": text} and, for some commands, a body
    record    of a stream: a response without an error and with a body, under the Seq of the
              request that opened the stream

Both directions are msgpack maps without frames on a TCP connection.  A reader that mistakes a body
for a header can never recover.  So the decoder asks after every header whether a body follows, and
an impossible answer ends the connection.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgpack

# The limits on the bytes of a response's map, and on the elements of an array or map inside it.
# A gossip of two thousand members fits.  After a larger response, the node reconnects.
RESPONSE_SIZE_MAX = 1 << 20
ELEMENT_COUNT_MAX = 10_000
# Size limit of a request in bytes.  The agent itself accepts 512 for tags and for an event.
REQUEST_SIZE_MAX = 64 << 10
# The agent sends these errors before it has read the body of the request.
# It then mistakes the body for the next header.
OUT_OF_STEP = frozenset({"Authentication required", "Handshake required", "Unsupported command"})


class MalformedResponse(ValueError):
    """The response is invalid.  The rest of the connection is unreadable."""


@dataclass(frozen=True, slots=True)
class Response:
    """A response or a record.  `error` is empty after a success."""

    seq: int
    error: str
    body: Mapping[bytes, Any] | None


def encode_request(command: str, seq: int, body: Mapping[str, object] | None) -> bytes:
    """Return the bytes of a request.  Raises ValueError if they exceed REQUEST_SIZE_MAX."""
    # Text and bytes are packed as the same type, which every version of the agent decodes.
    # The agent closes a connection that sends the newer type `bin` in a map.
    pack = msgpack.Packer(use_bin_type=False, unicode_errors="surrogateescape").pack
    data: bytes = pack({"Command": command, "Seq": seq})
    if body is not None:
        data += pack(body)
    if len(data) > REQUEST_SIZE_MAX:
        raise ValueError(f"has {len(data)} bytes, but the limit is {REQUEST_SIZE_MAX}")
    return data


class ResponseDecoder:
    """Decodes the bytes of one connection."""

    def __init__(self, expects_body: Callable[[int, str], bool]) -> None:
        """Begin to decode a connection.

        Args:
            expects_body: Tells from the Seq and the Error of a header whether a body follows.  It
                may raise MalformedResponse.
        """
        self._expects_body = expects_body
        # raw: tags and payloads need not be UTF-8, so each field is decoded separately.
        self._unpacker = msgpack.Unpacker(
            raw=True,
            strict_map_key=True,
            max_buffer_size=2 * RESPONSE_SIZE_MAX,
            max_array_len=ELEMENT_COUNT_MAX,
            max_map_len=ELEMENT_COUNT_MAX,
            max_str_len=RESPONSE_SIZE_MAX,
            max_bin_len=RESPONSE_SIZE_MAX,
            max_ext_len=0,
        )
        self._received_size = 0
        # Where the last complete map ended, counted from the start of the connection.
        self._end = 0
        # The header whose body comes next.
        self._header: tuple[int, str] | None = None

    def receive(self, data: bytes) -> Iterator[Response]:
        """Yield the responses that `data` completes.

        Raises MalformedResponse; then the connection is unreadable.
        """
        self._received_size += len(data)
        try:
            self._unpacker.feed(data)
        except msgpack.BufferFull:
            raise MalformedResponse(f"an answer of more than {RESPONSE_SIZE_MAX} bytes") from None
        while (item := self._next()) is not None:
            response = self._completed(item)
            if response is not None:
                yield response

    def _next(self) -> Mapping[bytes, Any] | None:
        """Return the next map; None if it is not complete yet."""
        try:
            item = self._unpacker.unpack()
        except msgpack.OutOfData:
            if self._received_size - self._end > RESPONSE_SIZE_MAX:
                raise MalformedResponse(
                    f"an answer of more than {RESPONSE_SIZE_MAX} bytes"
                ) from None
            return None
        except (ValueError, TypeError, OverflowError, msgpack.UnpackException) as error:
            raise MalformedResponse(f"bytes that are not msgpack ({error})") from None
        self._end = self._unpacker.tell()
        if not isinstance(item, dict):
            raise MalformedResponse(f"a {type(item).__name__} instead of a map")
        return item

    def _completed(self, item: Mapping[bytes, Any]) -> Response | None:
        if self._header is not None:
            header = self._header
            self._header = None
            return Response(*header, item)
        seq = item.get(b"Seq")
        raw_error = item.get(b"Error")
        if not isinstance(seq, int) or isinstance(seq, bool) or not isinstance(raw_error, bytes):
            raise MalformedResponse("a map without Seq and Error instead of a header")
        error = text_of(raw_error)
        if self._expects_body(seq, error):
            self._header = (seq, error)
            return None
        return Response(seq, error, None)


def text_of(raw: object) -> str:
    """Return the text of a field.

    Bytes that are not UTF-8 survive a round trip through this text.
    """
    if not isinstance(raw, bytes):
        raise MalformedResponse(f"a {type(raw).__name__} instead of a text")
    return raw.decode("utf-8", "surrogateescape")

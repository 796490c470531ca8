"""Refuses an Avro payload that would expand beyond the limits, before fastavro reads it.

Five bytes can announce 20 million nulls, and a deep value of a recursive type overflows the stack
of fastavro's C code.  Most schemas allow neither, so their payloads are not scanned.
"""

import math
from typing import Any

from distlog.errors import SchemaMismatch
from distlog.schemas.avro.names import DECIMAL_DIGITS_MAX, NAMED, kind_of
from distlog.schemas.json_values import TOO_DEEP
from distlog.schemas.source import DEPTH_MAX, ELEMENTS_MAX
from distlog.schemas.wire import read_zigzag

SIZES = {"null": 0, "boolean": 1, "float": 4, "double": 8}
DECIMAL_SIZE_MAX = DECIMAL_DIGITS_MAX // 2
# Even an empty payload may have this many elements.
ELEMENTS_FREE = 1000


class Bounds:
    """The check for the payloads of one schema."""

    def __init__(self, schema: Any, types: dict[str, Any]) -> None:
        self._schema = schema
        self._types = types
        self._has_decimals = False
        depth = self._depth(schema, {})
        # A payload of at most this size is within the limits: each byte yields at most one element
        # on each level.
        self._safe_size = ELEMENTS_MAX // depth if depth <= DEPTH_MAX else -1
        if self._has_decimals:
            self._safe_size = min(self._safe_size, DECIMAL_SIZE_MAX)

    def _depth(self, schema: Any, known: dict[str, float]) -> float:
        """Return how many levels the deepest value of a type has.

        The result is infinite for a recursive type, and for a value that takes no bytes.
        """
        if isinstance(schema, list):
            # The index of a branch takes a byte, also for null.
            return max((self._depth(each, known) for each in schema if each != "null"), default=1)
        if isinstance(schema, str):
            return known.get(schema, math.inf if schema == "null" or schema in self._types else 1)
        self._has_decimals |= schema.get("logicalType") == "decimal"
        kind = schema["type"]
        depth: float = 1
        if kind == "record":
            field_depths = (self._depth(field["type"], known) for field in schema["fields"])
            depth += max(field_depths, default=math.inf)
        elif kind in ("array", "map"):
            depth += self._depth(schema["items" if kind == "array" else "values"], known)
        elif kind == "null" or (kind == "fixed" and not schema["size"]):
            depth = math.inf
        if kind in NAMED:
            known[schema["name"]] = depth
        return depth

    def check(self, payload: bytes) -> None:
        """Raise SchemaMismatch if the value has too many elements or levels."""
        if len(payload) > self._safe_size:
            _Scan(payload, self._types).skip(self._schema, 0)


def check_decimal_size(size: int) -> None:
    """Raise SchemaMismatch for a decimal that takes too long to convert."""
    if size > DECIMAL_SIZE_MAX:
        raise SchemaMismatch("value", f"a decimal has more than {DECIMAL_SIZE_MAX} bytes")


class _Scan:
    """Walks over a payload, and builds no values."""

    def __init__(self, payload: bytes, types: dict[str, Any]) -> None:
        self._payload = payload
        self._types = types
        self._position = 0
        self._elements = 0
        self._elements_max = min(ELEMENTS_MAX, ELEMENTS_FREE + DEPTH_MAX * len(payload))

    def skip(self, schema: Any, depth: int) -> None:
        if isinstance(schema, list):
            index = self._number()
            if not 0 <= index < len(schema):
                raise SchemaMismatch("value", f"a union has no branch {index}")
            schema = schema[index]
        if isinstance(schema, str):
            schema = self._types.get(schema, schema)
        kind = kind_of(schema)
        if kind in SIZES:
            self._position += SIZES[kind]
        elif kind in ("int", "long", "enum"):
            self._number()
        elif kind in ("bytes", "string", "fixed"):
            self._skip_bytes(schema)
        elif depth == DEPTH_MAX:
            raise SchemaMismatch("value", TOO_DEEP)
        elif kind == "record":
            self._count(len(schema["fields"]))
            for field in schema["fields"]:
                self.skip(field["type"], depth + 1)
        else:
            self._skip_blocks(schema, depth + 1)

    def _skip_bytes(self, schema: Any) -> None:
        size = schema["size"] if kind_of(schema) == "fixed" else self._number()
        if not 0 <= size <= len(self._payload) - self._position:
            raise SchemaMismatch("value", "it ends too early")
        if isinstance(schema, dict) and schema.get("logicalType") == "decimal":
            check_decimal_size(size)
        self._position += size

    def _skip_blocks(self, schema: Any, depth: int) -> None:
        parts = [schema["items"]] if schema["type"] == "array" else ["string", schema["values"]]
        while count := self._number():
            if count < 0:
                # The size of the block follows a negative count.  fastavro ignores that size.
                self._number()
            self._count(abs(count))
            for _ in range(abs(count)):
                for part in parts:
                    self.skip(part, depth)

    def _number(self) -> int:
        number, self._position = read_zigzag(self._payload, self._position)
        return number

    def _count(self, count: int) -> None:
        self._elements += count
        if self._elements > self._elements_max:
            raise SchemaMismatch(
                "value",
                f"its {len(self._payload)} bytes expand to more than {self._elements_max} elements",
            )

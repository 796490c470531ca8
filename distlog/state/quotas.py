"""The table of quotas, and its encoding in the checkpoint (docs/change/formats.md).

The table only stores the limits.
Each node meters its own clients (`server/common/quotas.py`).
"""

import math
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from distlog.errors import InvalidRequest
from distlog.state.fields import FieldReader, encode_text

QUOTA_COUNT_MAX = 1000
NAME_LENGTH_MAX = 255
BYTE_RATE_MAX = 1 << 63
# A name that stands for each subject or client id without a quota of its own.
EACH = "*"
# Kafka's names of the three limits, and their places in `Rates`.
KEYS = ("producer_byte_rate", "consumer_byte_rate", "request_percentage")
WRITE, READ, TIME = range(3)
RATES = struct.Struct("<3d")

# One value for each of KEYS; 0: no limit.
Rates = tuple[float, ...]
NO_RATES: Rates = (0.0, 0.0, 0.0)


class QuotaEntity(NamedTuple):
    """The clients that a quota is for.

    An empty field does not distinguish clients: they share the quota, whatever its value for them.
    """

    subject: str = ""
    client_id: str = ""


def encode_entity(entity: QuotaEntity) -> bytes:
    return encode_text(entity.subject) + encode_text(entity.client_id)


class QuotaTable:
    """All quotas, in the order in which they were added."""

    def __init__(self) -> None:
        # Each change replaces the mapping.  No entity has NO_RATES.
        self.rates: Mapping[QuotaEntity, Rates] = {}

    def rows(self) -> list[bytes]:
        return [encode_entity(entity) + RATES.pack(*each) for entity, each in self.rates.items()]

    def restore(self, rows: Iterable[bytes]) -> None:
        """Fill an empty table from the result of `rows()`.

        Raises struct.error or ValueError for a malformed row.
        """
        self.rates = {
            QuotaEntity(fields.text(), fields.text()): RATES.unpack(fields.rest())
            for fields in map(FieldReader, rows)
        }

    def check(self, entity: QuotaEntity, values: Sequence[float | None]) -> InvalidRequest | None:
        """Return an error if `change` must not be called with these arguments."""
        if not any(entity):
            return InvalidRequest("quota", "specify a principal, a client id, or both")
        for field, name in zip(entity._fields, entity, strict=True):
            if len(name) > NAME_LENGTH_MAX:
                return InvalidRequest(field, f"must have at most {NAME_LENGTH_MAX} characters")
        for key, value in zip(KEYS, values, strict=True):
            if value is not None and not 0 <= value < math.inf:
                return InvalidRequest(key, "must be a number above 0")
            if value and key != KEYS[TIME] and (value % 1 or value > BYTE_RATE_MAX):
                return InvalidRequest(key, "must be a whole number of bytes, at most 2^63")
        if any(values) and entity not in self.rates and len(self.rates) >= QUOTA_COUNT_MAX:
            problem = f"a cluster has at most {QUOTA_COUNT_MAX}: replace some by a quota for {EACH}"
            return InvalidRequest("quota", problem)
        return None

    def change(self, entity: QuotaEntity, values: Sequence[float | None]) -> None:
        """Set the limits of an entity.  None keeps a limit, and 0 removes it."""
        old_rates = self.rates.get(entity, NO_RATES)
        new_rates = tuple(
            old if new is None else new for old, new in zip(old_rates, values, strict=True)
        )
        rates = {**self.rates, entity: new_rates}
        if not any(rates[entity]):
            del rates[entity]
        self.rates = rates

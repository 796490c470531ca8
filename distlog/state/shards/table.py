"""The table of shards: their groups, the orders that wait for them, and a shard's own progress."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TypeVar

import google_crc32c
import msgspec

from distlog.base.listeners import Listeners
from distlog.errors import InvalidRequest
from distlog.state.shards.orders import (
    Count,
    Image,
    Lineage,
    Order,
    Part,
    ShardInfo,
    ShardNumber,
    Stored,
    encode_order,
)

# The next three limits are part of the replicated format.
# A list is full at this many orders, or bytes.
ORDER_COUNT_MAX = 10_000
ORDERS_SIZE_MAX = 16 << 20
PART_SIZE_MAX = 256 << 10
# Stands for the number of the image that will replace the orders that a full list has left out.
NEXT_IMAGE = (1 << 63) - 1

# A *key* names the subject of an order, so that a client waits only for the orders that concern it.
RIGHTS = "rights"
QUOTAS = "quotas"
SHARDS = "shards"
LINEAGE = "lineage"

Row = TypeVar("Row")


def topic_key(name: str) -> str:
    return f"topic {name}"


def deleted_key(topic_id: int) -> str:
    return f"deleted {topic_id}"


def replaced_key(shard: int) -> str:
    return f"replaced {shard}"


def chained(checksum: int, order: bytes) -> int:
    """Return the checksum of all orders up to this one."""
    return int(google_crc32c.extend(checksum, order))


class OrderList(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The orders for one shard, which are numbered from 1."""

    # The number of the last order that was dropped, and the checksum up to it.
    forgotten: Count = 0
    checksum: Count = 0
    # Each later order, and the checksum up to it.
    pending: list[tuple[bytes, Count]] = []
    # The bytes of these orders.
    size: Count = 0
    # Key -> the number of its last pending order that is binding.  Shard 0 reports no success for
    # the key before the shard has applied that order.
    awaited: dict[str, Count] = {}
    # Whether the list was full, and has left out changes of the catalogue since.
    needs_image: bool = False

    @property
    def issued(self) -> int:
        """The number of the last order."""
        return self.forgotten + len(self.pending)

    @property
    def has_room(self) -> bool:
        return len(self.pending) < ORDER_COUNT_MAX and self.size < ORDERS_SIZE_MAX

    @property
    def is_full(self) -> bool:
        """Tell whether the list leaves out changes of the catalogue."""
        return self.needs_image or not self.has_room

    def checksum_at(self, number: int) -> int | None:
        """Return the checksum up to an order; None if the list does not reach that order."""
        if number == self.forgotten:
            return self.checksum
        if not self.forgotten < number <= self.issued:
            return None
        _, checksum = self.pending[number - self.forgotten - 1]
        return checksum

    def add(self, encoded: bytes) -> None:
        """Add an order, in parts if it is large."""
        if len(encoded) <= PART_SIZE_MAX:
            self.append(encoded)
            return
        for start in range(0, len(encoded), PART_SIZE_MAX):
            end = start + PART_SIZE_MAX
            self.append(encode_order(0, Part(encoded[start:end], is_last=end >= len(encoded))))

    def append(self, encoded: bytes) -> None:
        """Add a small order, or one part."""
        previous = self.pending[-1][1] if self.pending else self.checksum
        self.pending.append((encoded, chained(previous, encoded)))
        self.size += len(encoded)

    def forget(self, number: int) -> None:
        """Drop the orders up to `number`, which must be pending."""
        dropped = self.pending[: number - self.forgotten]
        del self.pending[: len(dropped)]
        self.size -= sum(len(encoded) for encoded, _ in dropped)
        self.forgotten = number
        _, self.checksum = dropped[-1]
        self.awaited = {key: each for key, each in self.awaited.items() if each > number}


class ShardTable:
    """The shards of the cluster, as one of them knows them."""

    def __init__(self) -> None:
        # The number of this shard.  A further shard has 0 here until its first image.
        self.number = 0
        # Empty without shards; otherwise it includes shard 0.  Each change notifies `changed`.
        self.by_number: dict[int, ShardInfo] = {}
        self.changed: Listeners[[]] = Listeners()
        self.lineage = Lineage()
        # Counts the changes of the catalogue since the first shard.
        self.version = 0
        # The topics of which a further shard may have archived segments.
        self.tiered_ids: set[int] = set()
        # On shard 0: the list of each further shard.
        self.lists: dict[int, OrderList] = {}
        # On a further shard: the number of the last applied order, and the checksum up to it.
        self.obeyed = 0
        self.checksum = 0
        # On a further shard: the parts so far of a large order.
        self.parts: list[bytes] = []
        # On a further shard: the newest partition that shard 0 has announced.
        self.newest_id = 0
        # Notified whenever a list changes, or this shard applies an order.
        self.progressed: Listeners[[]] = Listeners()

    def put(self, info: ShardInfo) -> None:
        if info.number == 0 and not self.lineage.founder_id:
            self.lineage = Lineage(info.cluster_id)
        self.by_number[info.number] = info
        self.changed.notify()

    def binds(self, number: int, cluster_id: str) -> bool:
        """Tell whether a shard is this group."""
        return number in self.by_number and self.by_number[number].cluster_id == cluster_id

    # --- Orders, on shard 0 ----------------------------------------------------------------------

    def announce(
        self, order: Order, key: str, *, binding: Collection[int] = (), is_forced: bool = False
    ) -> None:
        """Tell all further shards of a change of the catalogue.

        Args:
            binding: The shards that must apply the order before a client is answered.
            is_forced: These shards get the order even if their lists are full.
        """
        if key != SHARDS:
            self.version += 1
        encoded = encode_order(self.version, order)
        for shard, orders in self.lists.items():
            is_binding = shard in binding
            if not orders.is_full:
                orders.add(encoded)
                if is_binding:
                    orders.awaited[key] = orders.issued
                continue
            orders.needs_image = True
            if is_binding and is_forced:
                self.send(shard, order, key)
            elif is_binding:
                orders.awaited[key] = NEXT_IMAGE
        self.progressed.notify()

    def send(self, shard: int, order: Order, key: str) -> None:
        """Give one shard a binding order, even if its list is full.  A removed one gets none."""
        orders = self.lists.get(shard)
        if orders is None:
            return
        orders.add(encode_order(0, order))
        orders.awaited[key] = orders.issued
        self.progressed.notify()

    def send_image(self, image: Image) -> None:
        """Give a shard the whole catalogue, which replaces all orders that were left out."""
        orders = self.lists[image.shard]
        orders.add(encode_order(self.version, image))
        orders.needs_image = False
        orders.awaited = {key: min(each, orders.issued) for key, each in orders.awaited.items()}
        self.progressed.notify()

    # --- Checkpoint ------------------------------------------------------------------------------

    def capture(self) -> tuple[list[bytes], list[bytes]]:
        """Return the rows for the checkpoint: one for the table, and one for each list."""
        if not (self.by_number or self.obeyed or self.lineage.retired_ids):
            return [], []
        head = _Head(
            number=self.number,
            shards=tuple(self.by_number.values()),
            version=self.version,
            tiered_ids=sorted(self.tiered_ids),
            obeyed=self.obeyed,
            checksum=self.checksum,
            parts=self.parts,
            newest_id=self.newest_id,
            lineage=self.lineage,
        )
        lists = [msgspec.msgpack.encode(each) for each in self.lists.items()]
        return [msgspec.msgpack.encode(head)], lists

    def restore(self, heads: Sequence[bytes], lists: Sequence[bytes]) -> None:
        """Fill an empty table from the result of `capture`.  Raises ValueError."""
        for row in heads:
            head = decode_stored(row, _Head)
            self.number = head.number
            self.by_number = {each.number: each for each in head.shards}
            self.version = head.version
            self.tiered_ids = set(head.tiered_ids)
            self.obeyed = head.obeyed
            self.checksum = head.checksum
            self.parts = head.parts
            self.newest_id = head.newest_id
            self.lineage = head.lineage
        self.lists = dict(decode_stored(row, tuple[ShardNumber, OrderList]) for row in lists)


class _Head(Stored, frozen=True):
    number: ShardNumber
    shards: tuple[ShardInfo, ...]
    version: Count
    tiered_ids: list[Count]
    obeyed: Count
    checksum: Count
    parts: list[bytes]
    newest_id: Count
    lineage: Lineage


def own_number(heads: Sequence[bytes]) -> int:
    """Return the number of the shard that has written a checkpoint.  Raises ValueError."""
    return decode_stored(heads[0], _Head).number if heads else 0


def encode_stored(value: Row, row_type: type[Row]) -> bytes:
    """Encode the body of a command.  Raises InvalidRequest if no node could decode it."""
    try:
        data = msgspec.msgpack.encode(value)
        # msgspec checks types and ranges only when it decodes.
        decode_stored(data, row_type)
    except (OverflowError, ValueError) as error:
        raise InvalidRequest("request", f"a value is out of range ({error})") from None
    return data


def decode_stored(data: bytes, row_type: type[Row]) -> Row:
    """Decode MessagePack from an entry or a checkpoint.  Raises ValueError."""
    try:
        return msgspec.msgpack.decode(data, type=row_type)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from error

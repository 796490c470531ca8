"""The commands that register shards, and that apply and drop their orders."""

from __future__ import annotations

import struct
from dataclasses import dataclass

from distlog.errors import DistlogError, InvalidRequest
from distlog.state.catalogue import apply_change, apply_image, conflict_of, image_for
from distlog.state.entry import Command
from distlog.state.kinds.kind import Codec
from distlog.state.levels import SHARDING, Need
from distlog.state.results import Done
from distlog.state.shards.orders import (
    CloseCopy,
    Image,
    OpenCopy,
    Part,
    PutShard,
    ShardInfo,
    decode_order,
    is_backup_name,
)
from distlog.state.shards.table import SHARDS, OrderList, chained, decode_stored, encode_stored
from distlog.state.tables import State
from distlog.state.transaction_copies import close_copy, open_copy

FLAG_ADDS = 1
FLAG_RESTORED = 2
# The order's number, and its level; then the order.
OBEY_HEAD = struct.Struct("<QI")


@dataclass(frozen=True, slots=True)
class RegisterShards(Command):
    """On shard 0: bind numbers to groups, or store the new members of bound groups.

    A new shard's list begins with an image.  The first command also describes shard 0.
    """

    shards: tuple[ShardInfo, ...]
    # False for a change of members, which must not bring back a shard that was removed meanwhile.
    may_add: bool = True
    # Whether the groups come from the backup that shard 0 was restored from.
    are_restored: bool = False


def _encode_register(command: RegisterShards) -> tuple[int, bytes]:
    flags = FLAG_ADDS if command.may_add else 0
    flags |= FLAG_RESTORED if command.are_restored else 0
    return flags, encode_stored(command.shards, tuple[ShardInfo, ...])


def _decode_register(flags: int, body: bytes) -> RegisterShards:
    return RegisterShards(
        decode_stored(body, tuple[ShardInfo, ...]),
        may_add=bool(flags & FLAG_ADDS),
        are_restored=bool(flags & FLAG_RESTORED),
    )


REGISTER = Codec[RegisterShards](_encode_register, _decode_register)


def check_register(state: State, command: RegisterShards) -> DistlogError | None:
    for info in command.shards:
        bound = state.shards.by_number.get(info.number, info)
        if is_backup_name(bound.cluster_id):
            if command.are_restored:
                continue
            problem = (
                f"shard 0 was restored from the backup {bound.cluster_id}: restore every shard "
                f"with that --backup, or run `distlog shard replace {info.number}`"
            )
            return InvalidRequest("shard", problem)
        if bound.cluster_id != info.cluster_id:
            problem = (
                f"shard {info.number} is the group {bound.cluster_id}, not {info.cluster_id}: "
                "start new nodes with another --shard, or, if that group is lost, run "
                f"`distlog shard replace {info.number}`"
            )
            return InvalidRequest("shard", problem)
    return None


def apply_register(state: State, command: RegisterShards) -> Done:
    table = state.shards
    for info in command.shards:
        stored = table.by_number.get(info.number)
        if stored == info or (stored is None and not command.may_add):
            continue
        table.announce(PutShard(info), SHARDS)
        is_new = info.number != 0 and info.number not in table.lists
        table.put(info)
        if is_new:
            table.lists[info.number] = OrderList()
            table.send_image(image_for(state, info.number))
    return Done()


@dataclass(frozen=True, slots=True)
class ForgetOrders(Command):
    """On shard 0: drop the orders that a shard has applied.

    If the list has left out orders, an image follows.
    """

    shard: int
    number: int
    # The checksum up to that order, so that a late command cannot hit the list of a new group.
    checksum: int


def apply_forget(state: State, command: ForgetOrders) -> Done:
    orders = state.shards.lists.get(command.shard)
    if orders is None or orders.checksum_at(command.number) != command.checksum:
        return Done()
    if command.number > orders.forgotten:
        orders.forget(command.number)
    if orders.needs_image and orders.has_room:
        state.shards.send_image(image_for(state, command.shard))
    return Done()


@dataclass(frozen=True, slots=True)
class Obey(Command):
    """On a further shard: apply an order, if it is the next one."""

    number: int
    order: bytes
    # The cluster level of shard 0, which no order exceeds.
    level: int = SHARDING.level


def _decode_obey(_flags: int, body: bytes) -> Obey:
    number, level = OBEY_HEAD.unpack_from(body)
    order = body[OBEY_HEAD.size :]
    decode_order(order)
    return Obey(number, order, level)


OBEY = Codec[Obey](
    lambda command: (0, OBEY_HEAD.pack(command.number, command.level) + command.order), _decode_obey
)


def need_of_obey(command: Obey) -> Need:
    return Need(max(command.level, SHARDING.level), SHARDING.feature)


def is_next(state: State, command: Obey) -> bool:
    return command.number == state.shards.obeyed + 1


def apply_obey(state: State, command: Obey) -> Done | InvalidRequest:
    """Apply the next order, and ignore any other.  Refuse an order that would hide records."""
    table = state.shards
    if not is_next(state, command):
        return Done()
    version, order = decode_order(command.order)
    if isinstance(order, Part) and order.is_last:
        version, order = decode_order(b"".join((*table.parts, order.data)))
    if conflict := conflict_of(state, order):
        return InvalidRequest("order", conflict)
    table.obeyed = command.number
    table.checksum = chained(table.checksum, command.order)
    table.version = version or table.version
    table.parts = [*table.parts, order.data] if isinstance(order, Part) else []
    match order:
        case Part():
            pass
        case Image():
            apply_image(state, order)
        case OpenCopy():
            open_copy(state, order)
        case CloseCopy():
            close_copy(state, order)
        case _:
            apply_change(state, order)
    table.progressed.notify()
    return Done()


def obey_fields(command: Obey) -> dict[str, object]:
    """Describe the command without the content of its order, which may have the keys of users."""
    _, order = decode_order(command.order)
    return {"number": command.number, "order": type(order).__name__}


def obey_text(command: Obey) -> str:
    return " ".join(map(str, obey_fields(command).values()))

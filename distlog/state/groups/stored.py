"""The replicated state of consumer groups: each group's last complete rebalance, and its offsets.

This state depends only on the entries, which include the time.  Rows never change, so a checkpoint
stores them as they are; docs/change/formats.md describes their bytes.  A committed offset refers to
its topic by id.  So the offset is deleted with the topic, and a new topic with the same name starts
without offsets.

A group without members is *idle*.  An idle group is *unused* if it has no offsets, and *abandoned*
if its last use was over 45 days ago.  Unused groups expire, and the others only if an operator has
set a lifetime.

A table is *full* at 90 % of any of its limits.  It then evicts the unused groups, and the abandoned
ones, the oldest first.  If that makes no room, it admits no group without members and offsets.  The
last 10 % are for the admitted groups: a Kafka consumer that can join but cannot commit would skip
records after each restart.  `EvictAbandoned` has these rules, and old_eviction.py those of
earlier cluster levels.
"""

import heapq
import re
import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import chain
from typing import NamedTuple, Protocol

from distlog.base.listeners import Listeners
from distlog.errors import (
    DistlogError,
    GroupGenerationOld,
    GroupMemberUnknown,
    GroupNotEmpty,
    GroupNotFound,
    InvalidRequest,
    Overloaded,
    causes,
)
from distlog.state.fields import BYTES_SIZE, TEXT_SIZE, FieldReader, encode_text
from distlog.state.groups.consumer_protocol import PROTOCOL_TYPE, decode_subscription
from distlog.state.groups.epochs import PROTOCOLS, allows_commit, epoch_in
from distlog.state.groups.limits import STORED, StoredLimits
from distlog.state.groups.mirror_marks import MirrorMark

# The name of a group must not contain control characters.  They are listed here, because the Python
# versions of the nodes may have different Unicode tables.
NAME = re.compile(r"[^\x00-\x1f\x7f-\x9f]+")
NAME_SIZE_MAX = 255
# The generation of commits from outside of the group: from a tool, or from a consumer that chooses
# its partitions itself.
OUTSIDE = -1
# Kafka's number for the start of a partition.
EARLIEST = -2
PLACEHOLDER_ID = "lost-history"
# The protocol name of distlog's own groups.  Kafka's clients put their assignor in this field.
PROTOCOL = "distlog"
MAKE_ROOM = (
    "let idle groups expire with `distlog group lifetime`, or delete some with `distlog group "
    "delete`"
)

# generation, member_count; then name, protocol type, protocol, leader
GROUP_HEAD = struct.Struct("<II")
# session timeout, rebalance timeout; then id, instance id, client id, host as texts, subscription
# and assignment as bytes
MEMBER_HEAD = struct.Struct("<II")
# topic id, offset, partition, leader epoch; then the metadata as text
OFFSET_HEAD = struct.Struct("<QqIi")
# The prefix of a row in the checkpoint: the time when the row was stored.
TIME = struct.Struct("<q")
# The lifetime of offsets in milliseconds, in the checkpoint.
LIFETIME = struct.Struct("<Q")
# The mark of a group, in the checkpoint; then its name as text.
MARK = struct.Struct("<B")


@dataclass(frozen=True, slots=True)
class StoredMember:
    """A member in a complete rebalance."""

    member_id: str
    # "" if the member is not static.
    instance_id: str
    client_id: str
    client_host: str
    session_ms: int
    rebalance_ms: int
    subscription: bytes
    assignment: bytes


@dataclass(frozen=True, slots=True)
class StoredGroup:
    """The result of a rebalance.  A group without members is empty."""

    name: str
    generation: int = 0
    protocol_type: str = ""
    protocol: str = ""
    leader_id: str = ""
    members: tuple[StoredMember, ...] = ()

    @property
    def member_ids(self) -> frozenset[str]:
        return frozenset(member.member_id for member in self.members)

    @property
    def has_epochs(self) -> bool:
        """Whether the group speaks Kafka's consumer protocol (KIP-848).

        A classic group might use the same protocol name, but it would then have a leader.
        """
        return self.protocol in PROTOCOLS and not self.leader_id


class CommittedOffset(NamedTuple):
    """The committed position of a group in one partition: `offset` is the next offset to read."""

    topic_id: int
    partition: int
    # Kafka's clients may commit any number; see `resume_offset`.
    offset: int
    # The leader epoch of the last record; -1 if unknown.
    leader_epoch: int = -1
    metadata: str = ""

    def resume_offset(self, start_offset: int, stable_offset: int, high_watermark: int) -> int:
        """Return the offset as gRPC clients see it.

        EARLIEST stands for the start of the partition.  Any other negative offset, and any offset
        above the high watermark, becomes the stable offset.  That lies before open transactions,
        whose records the group would otherwise never read.
        """
        if self.offset == EARLIEST:
            return start_offset
        return self.offset if 0 <= self.offset <= high_watermark else stable_offset


class DeletionCause(StrEnum):
    """Why the cluster deleted a group by itself."""

    # The group had no offsets, so nothing is lost.
    UNUSED = "unused"
    EXPIRED = "expired"
    EVICTED = "evicted"


class DeletedGroup(NamedTuple):
    """A group that the cluster has deleted by itself."""

    name: str
    cause: DeletionCause
    offset_count: int
    idle_ms: int


# --- Bytes ---------------------------------------------------------------------------------------


def encode_group(group: StoredGroup) -> bytes:
    parts = [GROUP_HEAD.pack(group.generation, len(group.members))]
    parts += map(encode_text, (group.name, group.protocol_type, group.protocol, group.leader_id))
    for member in group.members:
        parts.append(MEMBER_HEAD.pack(member.session_ms, member.rebalance_ms))
        texts = (member.member_id, member.instance_id, member.client_id, member.client_host)
        parts += map(encode_text, texts)
        for data in (member.subscription, member.assignment):
            parts += (BYTES_SIZE.pack(len(data)), data)
    return b"".join(parts)


def encode_offset(offset: CommittedOffset) -> bytes:
    head = OFFSET_HEAD.pack(offset.topic_id, offset.offset, offset.partition, offset.leader_epoch)
    return head + encode_text(offset.metadata)


def read_group(fields: FieldReader) -> StoredGroup:
    generation, member_count = fields.unpack(GROUP_HEAD)
    name = fields.text()
    protocol_type = fields.text()
    protocol = fields.text()
    leader_id = fields.text()
    members = tuple([_read_member(fields) for _ in range(member_count)])
    return StoredGroup(name, generation, protocol_type, protocol, leader_id, members)


def _read_member(fields: FieldReader) -> StoredMember:
    session_ms, rebalance_ms = fields.unpack(MEMBER_HEAD)
    # The arguments are in the order of the bytes.
    return StoredMember(
        member_id=fields.text(),
        instance_id=fields.text(),
        client_id=fields.text(),
        client_host=fields.text(),
        session_ms=session_ms,
        rebalance_ms=rebalance_ms,
        subscription=fields.data(),
        assignment=fields.data(),
    )


def read_offset(fields: FieldReader) -> CommittedOffset:
    topic_id, offset, partition, leader_epoch = fields.unpack(OFFSET_HEAD)
    return CommittedOffset(topic_id, partition, offset, leader_epoch, fields.text())


# --- The table -----------------------------------------------------------------------------------


class Usage(NamedTuple):
    """What the limits of the table count."""

    group_count: int
    offset_count: int
    rows_size: int

    def fill(self, limits: StoredLimits) -> float:
        """Return the used share of the nearest limit."""
        return max(
            self.group_count / limits.group_count_max,
            self.offset_count / limits.offset_count_max,
            self.rows_size / limits.rows_size_max,
        )


@dataclass(slots=True, eq=False)
class AppliedGroup:
    """The applied state of one group."""

    stored: StoredGroup
    member_ids: frozenset[str]
    # The row for the checkpoint.
    row: bytes
    # The replicated time of the last change.
    used_ms: int
    # The rows for the checkpoint, by topic id and partition.
    offsets: dict[int, dict[int, bytes]] = field(default_factory=dict)
    offset_count: int = 0
    mirror_mark: MirrorMark = MirrorMark.NONE
    # The cached result of `subscribed_topics`.
    topics: frozenset[str] | None = None
    # By topic id and partition: the time of the first commit of an offset that was committed again.
    # Not replicated.
    repeated_since_ms: dict[tuple[int, int], int] = field(default_factory=dict)

    def subscribed_topics(self) -> frozenset[str]:
        """Return the topics that the members read; none if the members are not consumers."""
        if self.topics is None:
            members = self.stored.members if self.stored.protocol_type == PROTOCOL_TYPE else ()
            subscriptions = {each.subscription for each in members}
            self.topics = frozenset(chain.from_iterable(map(decode_subscription, subscriptions)))
        return self.topics

    @property
    def rank(self) -> tuple[bool, int, str]:
        """The group's rank for eviction: the idle group with the lowest rank is evicted first.

        The rank depends only on values that a checkpoint stores.
        """
        return self.offset_count > 0, self.used_ms, self.stored.name

    @property
    def size(self) -> int:
        """The size of all rows of the group."""
        rows = chain.from_iterable(each.values() for each in self.offsets.values())
        return len(self.row) + sum(map(len, rows))

    def leave_mirror(self) -> None:
        """Note that the group is used here, so that no mirror lowers its offsets."""
        if self.mirror_mark is MirrorMark.FOLLOWS:
            self.mirror_mark = MirrorMark.MOVED

    def keep_time(self) -> None:
        """Copy the time of the last change into the group's own row.

        Otherwise a checkpoint has that time only in the rows of offsets, which may be removed.
        """
        self.row = TIME.pack(self.used_ms) + self.row[TIME.size :]


class GroupTable:
    """All groups in the order of their last use, the oldest first."""

    def __init__(self, limits: StoredLimits = STORED) -> None:
        self.limits = limits
        # Invariant: a group without members is not older than the group before it.
        self.by_name: dict[str, AppliedGroup] = {}
        # Number of committed offsets, and size of all rows.
        self.offset_count = 0
        self.rows_size = 0
        # How long an idle group keeps its offsets; 0: for ever; None: nobody has set a lifetime.
        self.lifetime_ms: int | None = None
        # `State` replaces it by the policy of the cluster level.
        self.eviction: Eviction = EvictAbandoned()
        # Called for each group that expires or is evicted.
        self.deleted: Listeners[[DeletedGroup]] = Listeners()
        # Called with the name of a group after `remove_members`.
        self.members_removed: Listeners[[str]] = Listeners()
        # Called with the name of a group that is deleted, for any cause.
        self.dropped: Listeners[[str]] = Listeners()
        # Called for a commit that changes an offset: with the group, the new offset, the old one,
        # and the time since which the group was at the old one.
        self.moved: Listeners[[str, CommittedOffset, int, int]] = Listeners()
        # The number and the size of the unused groups.
        self._unused_count = 0
        self._unused_size = 0
        # A heap with the rank of every idle group.
        # The heap also keeps outdated ranks, until it is rebuilt.
        self._ranks: list[tuple[bool, int, str]] = []

    def restore(self, group_rows: Iterable[bytes], offset_rows: Iterable[bytes]) -> None:
        """Fill an empty table from the result of `capture`.

        Raises struct.error or ValueError for invalid rows.
        """
        for row in group_rows:
            fields = FieldReader(row)
            (changed_ms,) = fields.unpack(TIME)
            stored = read_group(fields)
            fields.finish()
            self.by_name[stored.name] = AppliedGroup(stored, stored.member_ids, row, changed_ms)
            self.rows_size += len(row)
        for row in offset_rows:
            fields = FieldReader(row)
            (committed_ms,) = fields.unpack(TIME)
            group = self.by_name.get(fields.text())
            if group is None:
                raise ValueError("an offset without a group")
            offset = read_offset(fields)
            fields.finish()
            group.offsets.setdefault(offset.topic_id, {})[offset.partition] = row
            group.used_ms = max(group.used_ms, committed_ms)
            group.offset_count += 1
            self.offset_count += 1
            self.rows_size += len(row)
        for group in self.by_name.values():
            self._count_idle(group, 1)

    def capture(self) -> tuple[list[bytes], list[bytes]]:
        """Return the present rows of the groups and of their offsets."""
        groups = self.by_name.values()
        partitions = chain.from_iterable(group.offsets.values() for group in groups)
        rows = chain.from_iterable(found.values() for found in partitions)
        return [group.row for group in groups], list(rows)

    def restore_settings(self, rows: Iterable[bytes]) -> None:
        for row in rows:
            (self.lifetime_ms,) = LIFETIME.unpack(row)

    def setting_rows(self) -> list[bytes]:
        """Return the row that stores the lifetime of offsets; no row if nobody has set one."""
        return [] if self.lifetime_ms is None else [LIFETIME.pack(self.lifetime_ms)]

    def restore_marks(self, rows: Iterable[bytes]) -> None:
        """Restore the result of `mark_rows`, after the groups."""
        for row in rows:
            fields = FieldReader(row)
            mark = MirrorMark(*fields.unpack(MARK))
            group = self.by_name.get(fields.text())
            fields.finish()
            if group is None:
                raise ValueError("a mark without a group")
            group.mirror_mark = mark

    def mark_rows(self) -> list[bytes]:
        """Return a row for each group that has a mirror's mark."""
        return [
            MARK.pack(group.mirror_mark) + encode_text(name)
            for name, group in self.by_name.items()
            if group.mirror_mark
        ]

    def __len__(self) -> int:
        return len(self.by_name)

    @property
    def fill(self) -> float:
        """The used share of the nearest limit.  Unused groups do not count."""
        return self.usage_without_unused.fill(self.limits)

    def names(self) -> list[str]:
        """Return the names of all groups in the order of their last use, the oldest first."""
        return list(self.by_name)

    def find(self, name: str) -> StoredGroup | None:
        """Return the last complete rebalance of a group; None if there is no such group."""
        found = self.by_name.get(name)
        return None if found is None else found.stored

    def offsets_of(self, name: str) -> Iterator[CommittedOffset]:
        """Yield the committed offsets of a group; none if there is no such group."""
        found = self.by_name.get(name)
        if found is not None:
            for partitions in found.offsets.values():
                yield from map(_offset_in, partitions.values())

    def offset_of(self, name: str, topic_id: int, partition: int) -> CommittedOffset | None:
        """Return the committed offset of a group for one partition."""
        found = self.by_name.get(name)
        row = None if found is None else found.offsets.get(topic_id, {}).get(partition)
        return None if row is None else _offset_in(row)

    def has_offsets(self, name: str) -> bool:
        found = self.by_name.get(name)
        return found is not None and found.offset_count > 0

    def mirror_mark(self, name: str) -> MirrorMark:
        found = self.by_name.get(name)
        return MirrorMark.NONE if found is None else found.mirror_mark

    def readers(self, topic_ids: dict[str, int]) -> Iterator[tuple[str, int]]:
        """Yield (group, topic id) where a group has an offset in a topic, or subscribes to it.

        A pair may come twice.

        Args:
            topic_ids: The ids of the topics to look for, by name.
        """
        ids = set(topic_ids.values())
        names = set(topic_ids)
        for name, group in self.by_name.items():
            for topic_id in ids.intersection(group.offsets):
                yield name, topic_id
            if group.member_ids:
                for topic in names & group.subscribed_topics():
                    yield name, topic_ids[topic]

    def awaits_start(self, name: str, topic_id: int) -> bool:
        """Tell whether a group of distlog's protocol has no offset in a topic yet.

        Any offset would tell its members that the group has found its start in all partitions.
        """
        group = self.by_name[name]
        return group.stored.protocol == PROTOCOL and topic_id not in group.offsets

    def used_ms(self, name: str) -> int:
        """Return when a group last committed or changed its members; 0 if it is unknown."""
        found = self.by_name.get(name)
        return 0 if found is None else found.used_ms

    def advanced_ms(self, name: str, topic_id: int, partition: int) -> int | None:
        """Return when a group's offset in a partition last changed; None if it has none.

        After a restart, this is the time of the last commit that the checkpoint has.
        """
        found = self.by_name.get(name)
        row = None if found is None else found.offsets.get(topic_id, {}).get(partition)
        if found is None or row is None:
            return None
        return found.repeated_since_ms.get((topic_id, partition)) or int(TIME.unpack_from(row)[0])

    def expired(self, now_ms: int) -> Iterator[str]:
        """Yield the names of the groups whose lifetime is over at this time."""
        for name, group in self.by_name.items():
            if self._is_expired(group, now_ms, self.lifetime_ms or 0):
                yield name

    def _is_expired(self, group: AppliedGroup, now_ms: int, offset_lifetime_ms: int) -> bool:
        lifetime_ms = offset_lifetime_ms if group.offset_count else self.limits.unused_lifetime_ms
        return not group.member_ids and 0 < lifetime_ms < now_ms - group.used_ms

    # --- Room ------------------------------------------------------------------------------------

    @property
    def usage(self) -> Usage:
        return Usage(len(self.by_name), self.offset_count, self.rows_size)

    @property
    def usage_without_unused(self) -> Usage:
        group_count = len(self.by_name) - self._unused_count
        return Usage(group_count, self.offset_count, self.rows_size - self._unused_size)

    @property
    def free_offset_count(self) -> int:
        """How many further offsets fit without eviction."""
        return self.limits.offset_count_max - self.offset_count

    def usages(self, now_ms: int, spared: AppliedGroup | None = None) -> Iterator[Usage]:
        """As `Eviction.usages`."""
        return self.eviction.usages(self, now_ms, spared)

    def idle_with_offsets(self, spared: AppliedGroup | None) -> Iterator[AppliedGroup]:
        """Yield the idle groups that have offsets, the oldest first."""
        for group in self.by_name.values():
            if group.offset_count and not group.member_ids and group is not spared:
                yield group

    def fits(self, offset_count: int, now_ms: int, spared: AppliedGroup | None = None) -> bool:
        """Tell whether so many further offsets are within the limit, if need be after eviction."""
        count_max = self.limits.offset_count_max - offset_count
        return any(each.offset_count <= count_max for each in self.usages(now_ms, spared))

    def is_too_large(self, now_ms: int, spared: AppliedGroup | None = None) -> bool:
        """Tell whether the rows exceed their size limit, even after eviction."""
        size_max = self.limits.rows_size_max
        if self.rows_size <= size_max:
            return False
        return all(each.rows_size > size_max for each in self.usages(now_ms, spared))

    # --- Check -----------------------------------------------------------------------------------

    def check_admission(self, name: str, now_ms: int) -> DistlogError | None:
        """Return why a group can neither get members nor commit, or None."""
        found = self.by_name.get(name)
        if found and (found.member_ids or found.offset_count):
            return None
        return self.eviction.check_admission(self, now_ms)

    def check_store(self, group: StoredGroup, now_ms: int) -> DistlogError | None:
        """Return why a rebalance cannot be stored, or None."""
        found = self.by_name.get(group.name)
        if (found is None or group.members) and (refused := self._check_group(group.name, now_ms)):
            return refused
        if found is not None and group.generation < found.stored.generation:
            return GroupGenerationOld(group.name, group.generation, found.stored.generation)
        size_max = self.limits.rows_size_max
        if group.members and self.is_too_large(now_ms, found):
            old_size = 0 if found is None else len(found.row)
            if TIME.size + len(encode_group(group)) > old_size:
                what = "the state of consumer groups in bytes (see `distlog group lifetime`)"
                return Overloaded(what, size_max)
        return None

    def check_commit(
        self,
        name: str,
        member_id: str,
        generation: int,
        offsets: Sequence[CommittedOffset],
        now_ms: int,
        *,
        is_transactional: bool = False,
    ) -> DistlogError | None:
        """Return why a commit is refused, or None.

        Args:
            is_transactional: Accept a commit from outside although the group has members, because
                some clients never name the member in a transaction.
        """
        limits = self.limits
        found = self.by_name.get(name)
        if generation == OUTSIDE:
            if found is not None and found.member_ids and not is_transactional:
                return GroupNotEmpty(name, len(found.member_ids))
        elif found is None or member_id not in found.member_ids:
            return GroupMemberUnknown(name, member_id)
        elif found.stored.has_epochs:
            own = next(each for each in found.stored.members if each.member_id == member_id)
            partitions = ((each.topic_id, each.partition) for each in offsets)
            if not allows_commit(own.assignment, generation, partitions):
                return GroupGenerationOld(name, generation, max(epoch_in(own.assignment), 0))
        elif generation != found.stored.generation:
            return GroupGenerationOld(name, generation, found.stored.generation)
        if refused := self._check_group(name, now_ms):
            return refused
        if any(len(offset.metadata.encode()) > limits.metadata_size_max for offset in offsets):
            problem = f"must have at most {limits.metadata_size_max} bytes per partition"
            return InvalidRequest("metadata", problem, cause=causes.OFFSET_METADATA_TOO_LARGE)
        has_room = self.eviction.has_room(self, found, offsets, now_ms)
        return None if has_room else self._too_many_offsets()

    def _too_many_offsets(self) -> InvalidRequest:
        limits = self.limits
        problem = (
            f"the groups have committed {self.offset_count} offsets, but the limit is "
            f"{limits.offset_count_max} offsets and {limits.rows_size_max >> 20} MiB: {MAKE_ROOM}"
        )
        return InvalidRequest("group", problem, cause=causes.GROUP_NOT_STORABLE)

    def only_moves(
        self, name: str, member_id: str, generation: int, offsets: Sequence[CommittedOffset]
    ) -> bool:
        """Tell whether a commit is from a current member, and only moves offsets that are stored.

        Such a commit needs no room and no new level, and any member may send it.
        """
        found = self.by_name.get(name)
        if found is None or member_id not in found.member_ids or found.stored.has_epochs:
            return False
        for topic_id, partition, offset, _, metadata in offsets:
            if metadata or offset < 0 or partition not in found.offsets.get(topic_id, ()):
                return False
        return generation == found.stored.generation

    def check_added(self, offset_count: int, now_ms: int) -> DistlogError | None:
        """Return why `begin_partitions` cannot store so many offsets, or None."""
        if not offset_count or (self.fits(offset_count, now_ms) and not self.is_too_large(now_ms)):
            return None
        problem = (
            f"the topic's consumer groups need {offset_count} offsets for the new partitions, and "
            f"the table of offsets has no room for them: {MAKE_ROOM}"
        )
        return InvalidRequest("partition_count", problem)

    def check_lifetime(self, lifetime_ms: int) -> DistlogError | None:
        """Return why this cannot be the lifetime of offsets, or None."""
        if lifetime_ms <= self.limits.lifetime_ms_max:
            return None
        return InvalidRequest("lifetime_ms", f"must be at most {self.limits.lifetime_ms_max}")

    def check_delete(self, name: str, partitions: Sequence[tuple[int, int]]) -> DistlogError | None:
        """Return why `forget` must not be called with these arguments, or None."""
        found = self.by_name.get(name)
        if found is None:
            return GroupNotFound(name)
        if found.member_ids and not partitions:
            return GroupNotEmpty(name, len(found.member_ids))
        return None

    def _check_group(self, name: str, now_ms: int) -> DistlogError | None:
        if name in self.by_name:
            return self.check_admission(name, now_ms)
        if not is_group_name(name):
            return InvalidRequest(
                "group",
                f"the name must be 1 to {NAME_SIZE_MAX} bytes of UTF-8 without control characters",
                cause=causes.GROUP_NOT_STORABLE,
            )
        return self.eviction.check_new_group(self, now_ms)

    # --- Changes, after `check_...` has returned None --------------------------------------------

    def store(self, group: StoredGroup, now_ms: int) -> None:
        """Store a complete rebalance at the replicated time `now_ms`."""
        self.eviction.before_change(self, now_ms, "")
        row = TIME.pack(now_ms) + encode_group(group)
        found = self.by_name.pop(group.name, None)
        self.rows_size += len(row)
        if found is None:
            found = AppliedGroup(group, group.member_ids, row, now_ms)
        else:
            self._count_idle(found, -1)
            self.rows_size -= len(found.row)
            found.stored = group
            found.member_ids = group.member_ids
            found.row = row
            found.topics = None
        if group.members:
            found.leave_mirror()
        self._put_last(found, now_ms)

    def remove_members(self, name: str, now_ms: int, generation_jump: int = 0) -> None:
        """Replace a group's members by a placeholder, whose session ends when a leader loads it.

        An empty group would count as idle since the time of the old state.  After the restore of an
        old backup, its offsets would then expire at once.
        """
        group = self.find(name)
        if group is None or not group.members:
            return
        member = replace(group.members[0], member_id=PLACEHOLDER_ID, instance_id="", session_ms=0)
        emptied = replace(
            group,
            generation=group.generation + generation_jump,
            leader_id=PLACEHOLDER_ID if group.leader_id else "",
            members=(member,),
        )
        self.store(emptied, now_ms)
        self.members_removed.notify(name)

    def commit(self, name: str, offsets: Sequence[CommittedOffset], now_ms: int) -> None:
        """Store offsets of a group, and create the group if necessary."""
        if name not in self.by_name:
            self.store(StoredGroup(name), now_ms)
        else:
            self.eviction.before_change(self, now_ms, name)
        found = self.by_name.pop(name)
        self._count_idle(found, -1)
        found.leave_mirror()
        prefix = TIME.pack(now_ms) + encode_text(name)
        for offset in offsets:
            row = prefix + encode_offset(offset)
            partitions = found.offsets.setdefault(offset.topic_id, {})
            old = partitions.get(offset.partition)
            partitions[offset.partition] = row
            self.rows_size += len(row) - (0 if old is None else len(old))
            if old is None:
                self.offset_count += 1
                found.offset_count += 1
            else:
                self._note_commit(found, offset, old, len(prefix))
        self._put_last(found, now_ms)
        if not offsets:
            # The topics were deleted in the meantime, so no row of an offset has this time.
            found.keep_time()

    def set_mirror_mark(self, name: str, mark: MirrorMark) -> None:
        """Replace the mark that a `commit` has left."""
        self.by_name[name].mirror_mark = mark

    def begin_partitions(
        self, names: Iterable[str], topic_id: int, partitions: range, now_ms: int
    ) -> None:
        """Store offset 0 in a topic's new partitions for these groups.  That is no use of them."""
        starts = {each: encode_offset(CommittedOffset(topic_id, each, 0)) for each in partitions}
        for name in names:
            group = self.by_name[name]
            self._count_idle(group, -1)
            prefix = TIME.pack(group.used_ms) + encode_text(name)
            rows = {partition: prefix + start for partition, start in starts.items()}
            group.offsets.setdefault(topic_id, {}).update(rows)
            group.offset_count += len(rows)
            self.offset_count += len(rows)
            self.rows_size += sum(map(len, rows.values()))
            self._count_idle(group, 1)
        self._make_room(now_ms)

    def _note_commit(
        self, group: AppliedGroup, new: CommittedOffset, old_row: bytes, prefix_size: int
    ) -> None:
        """Tell an advance from a repeat: Kafka's consumers commit even while they are stuck."""
        (committed_ms,) = TIME.unpack_from(old_row)
        _, old_offset, _, _ = OFFSET_HEAD.unpack_from(old_row, prefix_size)
        partition_key = new.topic_id, new.partition
        since_ms = group.repeated_since_ms.pop(partition_key, committed_ms)
        if new.offset == old_offset:
            group.repeated_since_ms[partition_key] = since_ms
        else:
            self.moved.notify(group.stored.name, new, old_offset, since_ms)

    def forget(self, name: str, partitions: Sequence[tuple[int, int]]) -> None:
        """Delete a group's offsets in some partitions, each given by topic id and number.

        Without partitions, delete the whole group.
        """
        found = self.by_name[name]
        if not partitions:
            self._drop(found)
            return
        removed = []
        for topic_id, partition in partitions:
            rows = found.offsets.get(topic_id, {})
            row = rows.pop(partition, None)
            if row is not None:
                removed.append(row)
                if not rows:
                    del found.offsets[topic_id]
        self._offsets_removed(found, removed)

    def topic_deleted(self, topic_id: int) -> None:
        """Delete all committed offsets for a topic."""
        for group in self.by_name.values():
            rows = group.offsets.pop(topic_id, None)
            if rows is not None:
                self._offsets_removed(group, list(rows.values()))

    def set_lifetime(self, lifetime_ms: int) -> None:
        self.lifetime_ms = self.eviction.stored_lifetime_ms(self.limits, lifetime_ms)

    def restart_lifetimes(self, now_ms: int) -> None:
        """Count the lifetime of all groups from this time, which may be after the last entry."""
        for group in self.by_name.values():
            self._count_idle(group, -1)
            group.used_ms = now_ms
            group.keep_time()
            self._count_idle(group, 1)

    def expire(self, names: Iterable[str], now_ms: int) -> None:
        """Delete each named group that has been idle for longer than its lifetime.

        Without a lifetime, only the leaders of older releases have named groups with offsets.
        """
        lifetime_ms = self.limits.abandoned_ms if self.lifetime_ms is None else self.lifetime_ms
        for name in names:
            group = self.by_name.get(name)
            if group is not None and self._is_expired(group, now_ms, lifetime_ms):
                self.delete(group, DeletionCause.EXPIRED, now_ms)

    def _put_last(self, group: AppliedGroup, now_ms: int) -> None:
        """Move a changed group to the end of the table, and evict others to meet the limits."""
        own_name = group.stored.name
        # After `restart_lifetimes` the row may be ahead, and a checkpoint would keep its time.
        group.used_ms = max(now_ms, *TIME.unpack_from(group.row))
        self.by_name[own_name] = group
        self._make_room(now_ms, spared=group)
        self._count_idle(group, 1)

    def _make_room(self, now_ms: int, spared: AppliedGroup | None = None) -> None:
        while self._ranks:
            rank = self._ranks[0]
            has_offsets, used_ms, name = rank
            if not self.eviction.evicts(self, has_offsets, now_ms - used_ms):
                break
            heapq.heappop(self._ranks)
            idle = self.by_name.get(name)
            if idle and idle is not spared and not idle.member_ids and idle.rank == rank:
                self.delete(idle, DeletionCause.EVICTED, now_ms)

    def _count_idle(self, group: AppliedGroup, sign: int) -> None:
        """Update the totals of unused groups, and the ranks, for one group.

        Call this with the sign -1 before the group changes, and with 1 afterwards.
        """
        if group.member_ids:
            return
        if not group.offset_count:
            self._unused_count += sign
            self._unused_size += sign * len(group.row)
        if sign < 0:
            return
        heapq.heappush(self._ranks, group.rank)
        if len(self._ranks) > 2 * len(self.by_name):
            self._ranks = [each.rank for each in self.by_name.values() if not each.member_ids]
            heapq.heapify(self._ranks)

    def _offsets_removed(self, group: AppliedGroup, rows: Sequence[bytes]) -> None:
        self._count_idle(group, -1)
        group.keep_time()
        for removed in map(_offset_in, rows if group.repeated_since_ms else ()):
            group.repeated_since_ms.pop((removed.topic_id, removed.partition), None)
        group.offset_count -= len(rows)
        self.offset_count -= len(rows)
        self.rows_size -= sum(map(len, rows))
        self._count_idle(group, 1)

    def delete(self, group: AppliedGroup, cause: DeletionCause, now_ms: int) -> None:
        """Delete a group that nobody has asked to delete, and report it."""
        self._drop(group)
        cause = cause if group.offset_count else DeletionCause.UNUSED
        idle_ms = now_ms - group.used_ms
        self.deleted.notify(DeletedGroup(group.stored.name, cause, group.offset_count, idle_ms))

    def _drop(self, group: AppliedGroup) -> None:
        del self.by_name[group.stored.name]
        self._count_idle(group, -1)
        self.offset_count -= group.offset_count
        self.rows_size -= group.size
        self.dropped.notify(group.stored.name)


# --- Eviction ------------------------------------------------------------------------------------


class Eviction(Protocol):
    """A policy: when a table is full, which groups it then evicts, and what it refuses."""

    def usages(
        self, table: GroupTable, now_ms: int, spared: AppliedGroup | None, /
    ) -> Iterator[Usage]:
        """Yield the usage after the eviction of the unused groups, and then of each further one."""

    def evicts(self, table: GroupTable, has_offsets: bool, idle_ms: int, /) -> bool:
        """Tell whether the table must now evict its idle group with the lowest rank."""

    def check_admission(self, table: GroupTable, now_ms: int, /) -> DistlogError | None:
        """Return why a group without members and offsets can get neither, or None."""

    def check_new_group(self, table: GroupTable, now_ms: int, /) -> DistlogError | None:
        """Return why the table cannot take another group, or None."""

    def has_room(
        self,
        table: GroupTable,
        group: AppliedGroup | None,
        offsets: Sequence[CommittedOffset],
        now_ms: int,
        /,
    ) -> bool:
        """Tell whether a group can store these offsets, if need be by evicting other groups."""

    def before_change(self, table: GroupTable, now_ms: int, spared_name: str, /) -> None:
        """Run before the table stores a rebalance or a commit."""

    def stored_lifetime_ms(self, limits: StoredLimits, lifetime_ms: int, /) -> int | None:
        """Return the value of `GroupTable.lifetime_ms` for the lifetime that a command sets."""


class EvictAbandoned:
    """The policy from cluster level 11 on.  The docstring of this file describes it."""

    def usages(
        self, table: GroupTable, now_ms: int, spared: AppliedGroup | None, /
    ) -> Iterator[Usage]:
        usage = table.usage_without_unused
        yield usage
        for group in table.idle_with_offsets(spared):
            if now_ms - group.used_ms <= table.limits.abandoned_ms:
                # All further idle groups are younger.
                return
            usage = Usage(
                usage.group_count - 1,
                usage.offset_count - group.offset_count,
                usage.rows_size - group.size,
            )
            yield usage

    def evicts(self, table: GroupTable, has_offsets: bool, idle_ms: int, /) -> bool:
        limits = table.limits
        if has_offsets and idle_ms <= limits.abandoned_ms:
            return False
        return table.usage.fill(limits) > limits.full_share

    def check_admission(self, table: GroupTable, now_ms: int, /) -> DistlogError | None:
        limits = table.limits
        if any(usage.fill(limits) < limits.full_share for usage in table.usages(now_ms)):
            return None
        problem = (
            f"the cluster takes no new consumer group, because its {len(table)} groups and their "
            f"{table.offset_count} offsets fill {table.fill:.0%} of their table: {MAKE_ROOM}"
        )
        return InvalidRequest("group", problem, cause=causes.GROUP_NOT_STORABLE)

    def check_new_group(self, table: GroupTable, now_ms: int, /) -> DistlogError | None:
        return self.check_admission(table, now_ms)

    def has_room(
        self,
        table: GroupTable,
        group: AppliedGroup | None,
        offsets: Sequence[CommittedOffset],
        now_ms: int,
        /,
    ) -> bool:
        if table.is_too_large(now_ms, group) and needs_space(group, offsets):
            return False
        if len(offsets) <= table.free_offset_count:
            return True
        new_count = count_new(group, offsets)
        # Transactions can take the table beyond its limit, because their commit cannot fail.
        return not new_count or table.fits(new_count, now_ms, group)

    def before_change(self, _table: GroupTable, _now_ms: int, _spared_name: str, /) -> None:
        return None

    def stored_lifetime_ms(self, _limits: StoredLimits, lifetime_ms: int, /) -> int | None:
        return lifetime_ms


def needs_space(group: AppliedGroup | None, offsets: Iterable[CommittedOffset]) -> bool:
    """Tell whether any of these offsets is new to a group, or larger than its stored row."""
    known = {} if group is None else group.offsets
    return any(
        _grows(known.get(offset.topic_id, {}).get(offset.partition), offset) for offset in offsets
    )


def count_new(group: AppliedGroup | None, offsets: Iterable[CommittedOffset]) -> int:
    """Count the partitions of these offsets in which a group has no offset yet."""
    known = {} if group is None else group.offsets
    new_partitions = {
        (offset.topic_id, offset.partition)
        for offset in offsets
        if offset.partition not in known.get(offset.topic_id, ())
    }
    return len(new_partitions)


def is_group_name(name: str) -> bool:
    return bool(NAME.fullmatch(name)) and len(name.encode()) <= NAME_SIZE_MAX


def check_group_name(name: str) -> None:
    """Raise InvalidRequest unless this is a valid name for a group."""
    if not is_group_name(name):
        problem = f"the name must be 1 to {NAME_SIZE_MAX} bytes of UTF-8 without control characters"
        raise InvalidRequest("group", problem, cause=causes.GROUP_NOT_STORABLE)


def _grows(row: bytes | None, offset: CommittedOffset) -> bool:
    """Tell whether an offset needs more space than the row that it replaces."""
    return row is None or len(offset.metadata.encode()) > len(_offset_in(row).metadata.encode())


def _offset_in(row: bytes) -> CommittedOffset:
    (name_size,) = TEXT_SIZE.unpack_from(row, TIME.size)
    return read_offset(FieldReader(row, TIME.size + TEXT_SIZE.size + name_size))

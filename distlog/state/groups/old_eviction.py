"""The policies of eviction below cluster level 11, for old journals and clusters not yet upgraded.

Their effects are frozen: an entry must replay as it was first applied.  `EvictAbandoned` in
stored.py is today's policy.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from distlog.base.levels import GROUP_LIFETIME_LEVEL, KEPT_OFFSETS_LEVEL
from distlog.errors import DistlogError, InvalidRequest, causes
from distlog.state.groups.limits import StoredLimits
from distlog.state.groups.stored import (
    MAKE_ROOM,
    AppliedGroup,
    CommittedOffset,
    DeletionCause,
    EvictAbandoned,
    Eviction,
    GroupTable,
    Usage,
    count_new,
    needs_space,
)

# How many groups each command checks for their age, below cluster level 4.
EXPIRED_AT_ONCE_COUNT = 16


def eviction_at(level: int) -> Eviction:
    """Return the policy of a cluster level."""
    if level < GROUP_LIFETIME_LEVEL:
        return EvictNone()
    if level < KEPT_OFFSETS_LEVEL:
        return EvictIdle()
    return EvictAbandoned()


class EvictNone:
    """Below level 4: a full table refuses new groups and offsets, and commands expire groups."""

    def usages(
        self, table: GroupTable, _now_ms: int, _spared: AppliedGroup | None, /
    ) -> Iterator[Usage]:
        yield table.usage

    def evicts(self, _table: GroupTable, _has_offsets: bool, _idle_ms: int, /) -> bool:
        return False

    def check_admission(self, _table: GroupTable, _now_ms: int, /) -> DistlogError | None:
        return None

    def check_new_group(self, table: GroupTable, now_ms: int, /) -> DistlogError | None:
        return _check_group_count(table, now_ms)

    def has_room(
        self,
        table: GroupTable,
        group: AppliedGroup | None,
        offsets: Sequence[CommittedOffset],
        now_ms: int,
        /,
    ) -> bool:
        is_tight = table.is_too_large(now_ms, group) or len(offsets) > table.free_offset_count
        return not (is_tight and needs_space(group, offsets))

    def before_change(self, table: GroupTable, now_ms: int, spared_name: str, /) -> None:
        """Delete some of the groups that have been idle for too long, exactly as 0.2.0 does."""
        groups = table.by_name
        for name in list(islice(groups, EXPIRED_AT_ONCE_COUNT)):
            group = groups[name]
            if now_ms - group.used_ms <= table.limits.legacy_lifetime_ms:
                return
            if group.member_ids or name == spared_name:
                # The group is in use, although it has committed nothing for long.
                # Move it to the end.
                groups[name] = groups.pop(name)
            else:
                table.delete(group, DeletionCause.EXPIRED, now_ms)

    def stored_lifetime_ms(self, limits: StoredLimits, lifetime_ms: int, /) -> int | None:
        return _unless_default(limits, lifetime_ms)


class EvictIdle:
    """Levels 4 to 10: a table is full only beyond a limit, and then evicts any idle group.

    The limit of rows evicts only unused groups.
    """

    def usages(
        self, table: GroupTable, _now_ms: int, spared: AppliedGroup | None, /
    ) -> Iterator[Usage]:
        usage = table.usage_without_unused
        yield usage
        for group in table.idle_with_offsets(spared):
            offset_count = usage.offset_count - group.offset_count
            usage = Usage(usage.group_count - 1, offset_count, usage.rows_size)
            yield usage

    def evicts(self, table: GroupTable, has_offsets: bool, _idle_ms: int, /) -> bool:
        usage = table.usage._replace(rows_size=0) if has_offsets else table.usage
        return usage.fill(table.limits) > 1

    def check_admission(self, _table: GroupTable, _now_ms: int, /) -> DistlogError | None:
        return None

    def check_new_group(self, table: GroupTable, now_ms: int, /) -> DistlogError | None:
        return _check_group_count(table, now_ms)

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
        return table.fits(count_new(group, offsets), now_ms, group)

    def before_change(self, _table: GroupTable, _now_ms: int, _spared_name: str, /) -> None:
        return None

    def stored_lifetime_ms(self, limits: StoredLimits, lifetime_ms: int, /) -> int | None:
        return _unless_default(limits, lifetime_ms)


def _check_group_count(table: GroupTable, now_ms: int) -> DistlogError | None:
    count_max = table.limits.group_count_max
    if any(usage.group_count < count_max for usage in table.usages(now_ms)):
        return None
    problem = f"a cluster can have at most {count_max} consumer groups: {MAKE_ROOM}"
    return InvalidRequest("group", problem, cause=causes.GROUP_NOT_STORABLE)


def _unless_default(limits: StoredLimits, lifetime_ms: int) -> int | None:
    """Return None for 45 days, which stand for no setting."""
    return None if lifetime_ms == limits.abandoned_ms else lifetime_ms

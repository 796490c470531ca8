"""The replicated settings of consumer groups: their session timeouts and heartbeat intervals.

As in Kafka, settings belong to a group's name, and exist whether or not the group does.  A tool may
write the settings before the first member joins, and they remain when an idle group expires.
"""

import struct
from collections.abc import Iterable
from typing import NamedTuple

from distlog.errors import DistlogError, InvalidRequest
from distlog.state.fields import FieldReader, encode_text
from distlog.state.groups.limits import STORED
from distlog.state.groups.stored import is_group_name

# session timeout, heartbeat interval; then the name of the group
TIMING = struct.Struct("<ii")
# In a change, this value leaves a setting as it is.
KEEP = -1


class GroupTiming(NamedTuple):
    """The settings of one group, or a change of them.  For 0, the leader's default applies."""

    session_ms: int = 0
    heartbeat_ms: int = 0

    def changed(self, change: GroupTiming) -> GroupTiming:
        pairs = zip(self, change, strict=True)
        return GroupTiming(*(old if new == KEEP else new for old, new in pairs))


DEFAULTS = GroupTiming()


class TimingTable:
    """The settings of each group name that has any, in the order in which the names were added."""

    def __init__(self, count_max: int = STORED.group_count_max) -> None:
        self._count_max = count_max
        self.by_name: dict[str, GroupTiming] = {}

    def restore(self, rows: Iterable[bytes]) -> None:
        """Fill an empty table from the result of `rows`.  Raises struct.error or ValueError."""
        self.by_name.update(map(decode_timing, rows))

    def rows(self) -> list[bytes]:
        return [encode_timing(name, timing) for name, timing in self.by_name.items()]

    def of(self, name: str) -> GroupTiming:
        return self.by_name.get(name, DEFAULTS)

    def check(self, name: str, change: GroupTiming) -> DistlogError | None:
        """Return why a change is refused, or None."""
        if not is_group_name(name):
            return InvalidRequest("group", "is not the name of a group")
        if min(change) < KEEP:
            return InvalidRequest("settings", "must not be negative")
        is_new = name not in self.by_name and DEFAULTS.changed(change) != DEFAULTS
        if is_new and len(self.by_name) >= self._count_max:
            problem = f"exist for {self._count_max} groups already: delete those of unused groups"
            return InvalidRequest("settings", problem)
        return None

    def change(self, name: str, change: GroupTiming) -> None:
        self.by_name[name] = self.of(name).changed(change)
        if self.by_name[name] == DEFAULTS:
            del self.by_name[name]


def encode_timing(name: str, timing: GroupTiming) -> bytes:
    return TIMING.pack(*timing) + encode_text(name)


def decode_timing(data: bytes) -> tuple[str, GroupTiming]:
    """Decode the result of `encode_timing`.  Raises struct.error or ValueError."""
    fields = FieldReader(data)
    timing = GroupTiming(*fields.unpack(TIMING))
    name = fields.text()
    fields.finish()
    return name, timing

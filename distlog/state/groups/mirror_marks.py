"""Tells whether `distlog mirror` may lower the offsets of a group.

A group can be further here than at the mirror's source for two reasons.  If it was reset at the
source, it would skip its replay here.  If it has moved here early, a lower offset would repeat its
work.  Only the cluster sees every commit, so it keeps a mark:

    NONE    --the mirror commits the group's first offsets-->  FOLLOWS
    FOLLOWS --a member joins, or somebody else commits------>  MOVED
    MOVED   --the mirror raises an offset------------------->  NONE
"""

from enum import IntEnum


class MirrorMark(IntEnum):
    """Who has moved a group.  Checkpoints and log.proto have these numbers."""

    # The cluster cannot tell.
    NONE = 0
    # Only the mirror has moved the group, so the mirror may lower its offsets too.
    FOLLOWS = 1
    # The group has left its source, and works here.
    # Without this value, `--promote` would refuse each group that has moved early.
    MOVED = 2

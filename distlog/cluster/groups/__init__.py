"""Coordinates consumer groups on the leader.

    group_coordinator  turns requests into commands, and runs the timers of the groups
    group_offsets      checks and reads the groups' committed offsets
    group_commits      batches the groups' offset commits
    group_progress     the offsets and the lag of a group
    group_lifetime     expires idle groups, and logs their deletion

Invariant: the coordinator changes replicated state only by proposing a command.
"""

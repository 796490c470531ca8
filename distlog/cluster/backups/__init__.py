"""The node's side of `distlog backup`.

    backups      freezes the state of one point in time, and reads it out, on any node
    write_pause  pauses a leader's writes, so that all shards share that point

Invariant: a backup changes no replicated state.
"""

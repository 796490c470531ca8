"""Programs that measure how nodes run.

operations  failover, membership changes and restarts; a node at rest
memory      the peak memory under heavy loads; `memory_compaction` and `memory_schemas` have two of
            its sections
quotas      how well a quota holds a client that floods the leader
"""

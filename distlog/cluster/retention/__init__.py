"""Trims the start of logs, on the leader.

    retention  trims the records that exceed a limit of size or age
    finished   trims the records that all queues and groups have finished

Both work in rounds, and keep the invariants of `cluster/rounds.py`.
"""

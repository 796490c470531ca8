"""Keeps only the last record of each key in compacted topics.

    compaction  decides on the leader which partition is due, and proposes the output of a pass
    cleaner     chooses the surviving records

Compaction works in rounds, and keeps the invariants of `cluster/rounds.py`.
"""

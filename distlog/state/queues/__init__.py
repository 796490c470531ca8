"""The replicated part of queues: their settings, and which records are finished.

Locks and members live on the leader (cluster/queues/).

    table      the queues, and their position in each partition
    rows       the states of unfinished records, and the pages that hold these states
    settings   the names and the limits of a queue's settings
    copies     the names by which `distlog mirror` copies queues
"""
